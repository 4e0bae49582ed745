package core

const (
	// sqliteTransactions is the default limit on SQLite, where all but one transaction wait for the write lock.
	sqliteTransactions = 40

	// maxDefaultTransactions caps the default limit for a pool without a size.
	maxDefaultTransactions = 128
)

// MaxTransactions returns how many transactions of messages run at once, over all handlers of the store.
// The default follows the pool's size, which a program may still change after Open.
func (s *Store) MaxTransactions() int {
	if s.config.MaxTransactions > 0 {
		return s.config.MaxTransactions
	}
	return defaultTransactions(s.db.Stats().MaxOpenConnections, s.server.maxConnections)
}

// defaultTransactions derives the limit from the connections that the pool and the server allow; 0 is unlimited.
func defaultTransactions(pool, server int) int {
	switch {
	case pool == 0 && server == 0:
		return sqliteTransactions
	case pool == 0: // Two instances fit on the server, as during a rolling deploy.
		return max(1, min(server*2/5, maxDefaultTransactions))
	case server > 0:
		pool = min(pool, server*9/10)
	}
	// Heartbeats, the outbox, polls for held messages and the ledger use the spare connections.
	spare := 2
	if pool < 8 {
		spare = 1
	}
	return max(1, pool-spare)
}
