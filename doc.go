// Package idempotent is a transactional inbox and outbox for Watermill, with per-entity ordering. This package only
// documents the module: import those listed below.
//
// Two lines make the database effects of a router's handlers happen exactly once:
//
//	store, err := deduplicator.Open(ctx, db)
//	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("event_id")))
//
// Each handler writes through middleware.Tx(msg.Context()). The message's idempotency key, those writes and the
// messages that the handler returns commit together. A duplicate is acked without effect. A message that keeps failing
// is held: stored in the database, acked, and retried with exponential backoff.
//
// For Router.AddMiddleware, package middleware has NewFailureHandling, NewPartitioning, NewDeduplication and
// NewStaleRejection. They move a message that keeps failing to a poison queue instead.
//
// # Core packages
//
// They link no broker client, database driver or telemetry.
//
//   - [github.com/watermillidempotent/watermill-idempotent/middleware]: the plugin, the plain middlewares and the transaction
//   - [github.com/watermillidempotent/watermill-idempotent/deduplicator]: the store, key extractors and the outbox
//   - [github.com/watermillidempotent/watermill-idempotent/ordering]: entities, versions and partition keys
//
// # Other packages
//
//   - middleware/handlertest: tests that a handler's effect happens once
//   - middleware/telemetry: OpenTelemetry metrics and traces
//   - deduplicator/ledger: external effects, such as payments
//   - deduplicator/operate: the web console and the held command
//   - deduplicator/pgxstore: PostgreSQL in fewer round trips, for database/sql and for a pgx pool
//   - deduplicator/redisstore: best-effort deduplication without SQL
//   - deduplicator/storetest: tests the store on your database
//   - deduplicator/write: naturally idempotent writes
//   - ordering/amqpshard, kafkashard and sqlshard: publishers and subscribers that keep each entity in order, also
//     for configs of watermill-amqp and watermill-kafka
//   - ordering/broker: RabbitMQ or Kafka, chosen by URL, and the poisoned command, which repairs a poison queue
//   - ordering/producer: idempotent producers with fencing
//
// The manual starts at https://github.com/watermillidempotent/watermill-idempotent#documentation.
package idempotent
