// Package transact has the middlewares of NewDeduplication and NewStaleRejection, which run a message in a transaction.
// Both are a [Transactional].
//
// Stale rejection joins the transaction of the deduplication at run time, through the context, so that other
// middlewares may stand between the two. The context names the handler and the message, because GoChannel can hand it
// on to another handler. A stale event is rolled back before its key is recorded, which also undoes what the
// middlewares in between have written. If there are none, the deduplication's claim raises the version on PostgreSQL,
// which saves a round trip: see [Transactional.followerIn].
//
// Alone, stale rejection records no key. The version already drops duplicates, also after a commit whose response was
// lost, and keys would need a retention.
package transact
