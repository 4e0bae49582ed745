// Package producer recognises messages that were published twice, and processes that go on publishing after they were
// replaced. It is Kafka's idempotent producer for brokers that have none, and it outlives the session and the process.
//
// You need it only if your producer gives a message a new key when it retries a publish, or if an old producer process
// may still publish after its replacement has started. The package numbers each entity's messages. Consumers check
// those numbers with the option RejectReplayed of middleware.NewDeduplication, or of the plugin.
//
//	instance := cmp.Or(os.Getenv("INSTANCE"), must(os.Hostname())) // unique among running processes
//	shop := must(producer.New(ctx, store, "shop-"+instance))
//	numbered := shop.Publisher(publisher, orderID)
//
//	router.AddMiddleware(
//		must(middleware.NewFailureHandling(store, publisher, subscriber, "orders.stock.poison")),
//		watermillmw.Timeout(30*time.Second),
//		must(middleware.NewPartitioning(orderID, middleware.Concurrency(16))),
//		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"), middleware.RejectReplayed())),
//	)
//
// In the sample, orderID is ordering.FromMetadata("order_id"), must stops at an error, and watermillmw is Watermill's
// package middleware.
//
// When Publish fails, pass the same *message.Message again, and do not change its UUID. The number is in its metadata,
// so a message that you build anew gets a new number, even with the same UUID.
//
// # What the consumer does
//
// The consumer drops a message whose number it has seen for the entity, even with another key, and accepts gaps in the
// numbers. If a message has no number, or one that is 63 or more below its entity's highest, the consumer deduplicates
// it by its key only. The consumer poisons a message whose number is malformed, or comes from a replaced process. To
// process that message anyway, run "poisoned requeue --unset ordering_producer".
//
// Two copies with different keys both take effect in these cases, so prefer a key that every retry keeps:
//   - The producer restarts, and the consumer sees the entity's next event before it has checked a copy. The consumer
//     then no longer knows the old numbers. That copy takes effect if [Producer.Stamp] has numbered it, if the plugin
//     retries it as a held message, or if you requeue it without its number.
//   - The producer retries a message after a later one of its entity, and has numbered messages of about 65,536 other
//     entities in between. The entity's numbers can then jump by more than 63.
//   - The outbox gives the copies different numbers, as described below.
//
// # Fencing
//
// A process that calls [New] replaces all earlier processes with the same producer name. Once a handler with
// RejectReplayed has seen an entity's event from the new process, it poisons the old process's further events for that
// entity.
//
//   - Keep a producer's name when its process restarts. Processes that run at the same time need different names, even
//     on one host.
//   - The broker must deliver each entity's messages in order. Otherwise a message from just before a restart can
//     arrive after the new process's first message, and be poisoned.
//   - The producer's store must be in the same database as the consumers' store. Otherwise RejectReplayed still drops
//     duplicates, but accepts the events of a replaced process.
//
// # With the outbox
//
// Number a message with [Producer.Stamp] before you pass it to the outbox:
//
//	msg.Metadata.Set(ordering.PartitionKeyMetadata, msg.Metadata.Get("order_id")) // Stamp ignores Config.Key.
//	if err := shop.Stamp(ctx, tx, msg); err != nil {
//		return err
//	}
//	return outbox.Publish(ctx, tx, "orders", msg)
//
// If the relay sends through the result of [Producer.Publisher], two kinds of message get a new number each time that
// they are sent, so RejectReplayed does not recognize their copies:
//   - A message that a handler has returned. Pass it to Stamp and the outbox's Publish instead.
//   - A message that a producer of another name has stamped, as when another instance relays it. So give the outbox the
//     broker's publisher itself, which keeps every stamp.
//
// A scheduled message loses its number. So consumers deduplicate it by its key only, and accept it from a replaced
// producer.
//
// # Kafka transactions
//
// Kafka's own features do not replace this package. Kafka's idempotent producer covers only the retries inside the
// Kafka client. Even with kafkashard.Config.TransactionalID, Publish can fail although Kafka has stored the message,
// and your retry then publishes a second copy.
//
// # Design
//
// A producer numbers the messages of each entity. A consumer remembers the highest number that it has seen, and which
// of the last 63 numbers it has seen, as the bits of one column. So a single statement applies the whole rule. Gaps are
// accepted, because every rollback after [Producer.Stamp] and every abandoned publish leaves one. A number is bound to
// its message's UUID. Otherwise an output that has copied its input's metadata would be dropped as a duplicate.
//
// Each start of a producer begins an epoch, which is the time of that start. A counter would repeat after the database
// has lost its last commits. Only an epoch that is registered in the database fences earlier ones, so a message from
// elsewhere cannot shut a producer out.
//
// Stamp checks that its epoch is still the current one, and Publish does not. Publish may run inside a handler, which
// holds a connection and must not wait for a second one.
package producer
