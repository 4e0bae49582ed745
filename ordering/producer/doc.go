// Package producer recognises messages that were published twice, and processes that go on
// publishing after they were replaced. It is Kafka's idempotent producer for brokers that
// have none, and it outlives the session and the process.
//
//	host, err := os.Hostname() // Instances that share a name fence each other.
//	shop, err := producer.New(ctx, store, "shop-"+host)
//	numbered := shop.Publisher(publisher, ordering.FromMetadata("order_id"))
//
// Consumers give middleware.RejectReplayed to middleware.NewDeduplication, or to the plugin.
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
