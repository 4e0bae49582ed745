package middleware

// ExceptHandlers applies the plugin or a plain middleware to all handlers but the named ones, so that a handler that is
// added later is protected without being listed. It cannot be combined with [Handlers]. Only the plugin can check that
// the names exist.
func ExceptHandlers(names ...string) Option {
	return func(c *config) { c.exceptHandlers = append(c.exceptHandlers, names...) }
}

// NoDatabaseEffects declares that the named handlers write nothing to the database, for example because they only call
// an API. That turns off the warning about a handler that never uses its transaction, and nothing else: duplicates are
// still dropped, and failures handled as before.
//
// Such a handler runs again if the process crashes before the key is committed. Use package ledger for a call that
// must not be repeated. Only the plugin can check that the names exist.
func NoDatabaseEffects(handlers ...string) Option {
	return func(c *config) {
		c.check(len(handlers) > 0, "NoDatabaseEffects: no names; give those of the handlers that write nothing")
		c.execution.NoDatabaseEffects = append(c.execution.NoDatabaseEffects, handlers...)
	}
}
