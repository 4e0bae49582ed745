// Package errs declares the sentinel errors that the store shares with the packages it is built from. Those packages lie
// below deduplicator and ordering, which export and document the errors, and so cannot import them.
// It also has the errors behind middleware.RetryAfter and RestHandler, which the ledger passes on, and [Recover],
// which turns a panic in a user's function into an error.
package errs
