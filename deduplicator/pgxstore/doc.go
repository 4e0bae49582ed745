// Package pgxstore is the recommended way to PostgreSQL. It sends BEGIN with the claim and outputs with COMMIT, so a
// protected message takes no more round trips than an ordinary transaction.
//
// Services that use database/sql open their pool with [OpenDB]. Those on a pgxpool call [Open], and give their
// repositories the result of [JoinPool] in place of the pool. Code that sqlc generates for pgx/v5 then works as it is.
//
//	pool, err := pgxpool.New(ctx, os.Getenv("POSTGRES_DSN"))
//	store, err := pgxstore.Open(ctx, pool)
//	stock := queries.New(pgxstore.JoinPool(pool))
//	failures, err := middleware.NewFailureHandling(store, publisher, subscriber, "orders.stock.poison")
//	partitioning, err := middleware.NewPartitioning(ordering.FromMetadata("order_id"), middleware.Concurrency(16))
//	deduplication, err := middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))
//	router.AddMiddleware(failures, partitioning, deduplication)
//
//	// In a handler, this commits with the message's key. In a request, it uses the pool.
//	err := stock.TakeStock(ctx, product)
//
// A handler can also take its transaction directly, with [Tx].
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
//
// [Pool] sends its statements as [Tx] does, but within a turn of the internal package joindb, which has the rules. Its
// goroutines share one connection's type map, whose caches change during a scan, so a lock guards that too.
package pgxstore
