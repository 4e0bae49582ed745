// Package postgres has recipes for repositories that own their transactions, on PostgreSQL. Copy the file for your query
// layer; docs/guides/transactions.md explains them.
//
// In a handler, each recipe joins the message's transaction, and returns middleware.ErrIsolation if that is weaker than
// the level that the repository needs. Elsewhere, as in an HTTP handler, it runs a transaction of its own at that level.
package postgres
