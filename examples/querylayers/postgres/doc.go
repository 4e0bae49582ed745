// Package postgres has recipes for repositories that own their transactions, on PostgreSQL. Copy the file for your query
// layer; only trm.go needs others. With database/sql, call middleware.RunInTx and copy nothing.
// docs/guides/transactions.md explains the recipes.
//
// In a handler, each recipe runs its work in a savepoint of the message's transaction, so a failure undoes that work even
// if the handler ignores the error. It returns middleware.ErrIsolation if the transaction is weaker than the level that
// the repository needs. Elsewhere, as in an HTTP handler, it runs a transaction of its own at that level.
//
// A handler must use its transaction from one goroutine at a time, because a savepoint covers the writes of all of them.
// The exceptions are calls of [InBun] and of a manager's Do, which take turns by themselves.
package postgres
