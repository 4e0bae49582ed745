// Package txscope has what a context knows about its transaction besides the transaction itself: the functions that wait
// for its commit, its isolation level and its pool.
//
// The executor gives each attempt of a handler a [Scope], and runs its functions after the commit. WithTx of the packages
// middleware and pgxstore does the same for a caller's own transaction. The package exists so that those three share one
// context key and the errors of JoinTx without importing each other.
//
// Through an [Attempt], the ledger and the publishers tell the executor what a handler has done, for its warnings.
package txscope
