package joindb

import "fmt"

// Entry is a function through which a program joins transactions. Errors and warnings name it.
type Entry string

// The entries.
const (
	JoinDB   Entry = "middleware.JoinDB"
	JoinPool Entry = "pgxstore.JoinPool"
)

// enterThrough sets the entry that the errors of c and of its enclosing calls name. If a program uses both entries,
// they name the one used last. It does nothing for a nil c.
func (c *Call) enterThrough(entry Entry) {
	for ; c != nil; c = c.outer {
		c.isOfPool.Store(entry == JoinPool)
	}
}

func (c *Call) entry() Entry {
	if c.isOfPool.Load() {
		return JoinPool
	}
	return JoinDB
}

// errorf is [fmt.Errorf] for an error that begins with the entry.
func (c *Call) errorf(format string, args ...any) error {
	return fmt.Errorf(string(c.entry())+": "+format, args...)
}

// refusalError is an error that only a change of code can fix.
type refusalError string

func (e refusalError) Error() string { return string(e) }
func (refusalError) Permanent() bool { return true }

// Refusal returns a permanent error that begins with e.
func (e Entry) Refusal(reason string) error { return refusalError(string(e) + ": " + reason) }
