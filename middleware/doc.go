// Package middleware makes the database effects of a Watermill router's handlers happen exactly once.
//
//	store, err := deduplicator.Open(ctx, db)
//	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("event_id")))
//
// Each handler runs in a transaction, which [Tx] returns. The message's key is recorded in it, and so are the messages
// that the handler returns. The message is acked after the commit. A duplicate is acked and has no effect.
//
// A message whose handler fails is retried a few times. Then it is held: stored in the database, acked, and retried
// with exponential backoff. Later messages overtake it, unless [KeepOrder] or [Sequence] keeps those of its entity
// behind it. See [Retry] and [CircuitBreaker], and for throughput [Groups], [Concurrency] and [Batch].
//
// # Plain middlewares
//
// [NewDeduplication], [NewStaleRejection] and [NewPartitioning] return ordinary Watermill middlewares. They use the
// plugin's tables and transactions, but hold no message. [NewFailureHandling] retries a failed message, and then moves it
// to a poison queue:
//
//	failures, err := middleware.NewFailureHandling(store, publisher, subscriber, "orders.stock.poison")
//	deduplication, err := middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))
//	router.AddMiddleware(failures, deduplication)
//
// Add your own middlewares between the two, since what follows the deduplication runs inside its transaction.
// The package's example is the whole set-up. See docs/guides/middlewares.md.
//
// # Options
//
// An option that a constructor cannot honour is refused by name, so none is silently without effect. The plain
// middlewares other than NewFailureHandling accept [ReturnErrors], because it describes what they always do.
//
// The plugin and all plain middlewares accept:
//   - which handlers are protected: [Handlers], [ExceptHandlers]
//   - logging: [Logger]
//
// The plugin, NewDeduplication and NewStaleRejection accept:
//   - the transaction: [InTransaction], [NoDatabaseEffects]
//   - metrics and traces: [Observe]
//
// The plugin and NewDeduplication accept:
//   - which messages are dropped: [Fingerprint], [RejectStale], [RejectReplayed]
//   - the history of each entity: [Trail]
//
// The plugin and NewFailureHandling accept:
//   - failures: [Retry], [AckDeadline], [Observe]
//
// Only the plugin accepts:
//   - order: [KeepOrder], [Sequence], [SequenceFromFirstSeen]
//   - failures: [CircuitBreaker], [BreakerKey], [KeepContext], [ReportErrors], [ReturnErrors]
//   - throughput: [Concurrency], [Groups], [ChainTransactions]
//   - the broker: [PassDelays]
//
// Only plain middlewares accept:
//   - returned messages, for NewDeduplication and NewStaleRejection: [Outbox]
//   - parallelism, for NewPartitioning: [Lanes]
//
// Each protected handler logs one line, "Handler is protected", with its guards, its isolation level and the most
// messages that can run at once: under the plugin when it starts, and otherwise with its first message.
//
// # What a handler must know
//
// It may run more than once for a message, since a failed attempt is rolled back. So it must write through [Tx] alone,
// must not end the transaction, and must return the errors of its statements. For effects elsewhere, such as a payment,
// see package ledger. Nothing inside the handler may swallow errors, or half an effect commits: not a PoisonQueue that
// is wrapped around it by hand, and not the AckCommandHandlingErrors of Watermill's cqrs component.
//
// A repository that begins its own transactions joins the message's with [RunInTx].
//
// The handler gets its own copy of the message. A held message keeps its UUID, metadata, payload, key, entity and
// version, but other values of the subscriber's context only with [KeepContext].
//
// # Other middlewares under the plugin
//
// They run outside the transaction, in whatever order they were added, once or more for each attempt. They see the
// handler's errors only with [ReportErrors] or [ReturnErrors]. Their changes to returned messages are lost if the
// process crashes right after the commit, so encrypt or sign in [InTransaction] or in a publisher decorator.
package middleware
