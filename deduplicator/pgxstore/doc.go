// Package pgxstore is the recommended way to PostgreSQL. It sends BEGIN with the claim and outputs with COMMIT, so a
// protected message takes no more round trips than an ordinary transaction.
//
// Services that use database/sql open their pool with [OpenDB]. Those that use pgx directly call [Open]: their handlers
// write through a [pgx.Tx], so code that sqlc generates for pgx/v5 works as it is.
//
//	pool, err := pgxpool.New(ctx, os.Getenv("POSTGRES_DSN"))
//	store, err := pgxstore.Open(ctx, pool)
//	failures, err := middleware.NewFailureHandling(store, publisher, subscriber, "orders.stock.poison")
//	partitioning, err := middleware.NewPartitioning(ordering.FromMetadata("order_id"), middleware.Concurrency(16))
//	deduplication, err := middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))
//	router.AddMiddleware(failures, partitioning, deduplication)
//
//	// in a handler
//	err := queries.New(pgxstore.Tx(msg.Context())).TakeStock(msg.Context(), product)
//
// # Design
//
// The package is a database/sql driver around pgx's own, so the store has one code path for every driver.
//
// The inserts of outputs that travel with COMMIT belong to the commit, so no timeout cancels them. An error of one is
// certain only if the server then reports an open transaction, because a pooler can put its own error in that place
// after the commit. If the response is lost, the outputs' numbers are looked up by the time at which they were stored.
//
// With chained transactions, only the COMMIT's own result counts. A failed transaction answers COMMIT with ROLLBACK and
// no error, so the next transaction begins all the same, and finding one open says nothing about the commit. A pool with
// hooks does not chain, because a hook that sets a tenant for each acquisition would be skipped.
//
// Other code's transactions on [OpenDB] send BEGIN at once, because database/sql runs a prepared statement without the
// connection's knowledge. MySQL has no such package: its multiStatements would widen SQL injection on the user's pool.
//
// [Tx] buffers each result. Package database/sql rolls back when a context ends, so the connection must be locked while
// rows are read.
package pgxstore
