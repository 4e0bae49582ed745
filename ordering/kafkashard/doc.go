// Package kafkashard runs Watermill on Kafka so that all messages of one entity go through one
// partition, in order. [NewPublisher] and [NewSubscriber] are used like those of
// watermill-kafka, and can share topics with them. [NewWatermillPublisher] and [NewWatermillSubscriber] do the same with
// an existing configuration of watermill-kafka. See the [guide to Kafka] and the [guide to Watermill's clients].
//
// # Added partitions
//
// If partitions are added to a topic, a subscriber warns, and reads them within a minute. After a restart, it reads all
// partitions, and warns if Shards is set. With sarama.OffsetNewest, it skips the first records of a partition that was
// added while no instance ran. watermill-kafka's own subscriber also skips them while it runs.
//
// A running publisher of NewPublisher refuses to publish within seconds, and one of NewWatermillPublisher after
// sarama's Metadata.RefreshFrequency (10 minutes). After a restart, a publisher moves entities to other partitions,
// unless it refuses:
//   - That of NewPublisher refuses if Shards is set.
//   - That of broker.Open with WatermillClients refuses if Shards is set, and Config.Topics lists the topic or the same
//     call's subscriber has subscribed to it. With only Shards, it warns.
//
// # Limits on logins
//
// After "Too many connects", a subscriber keeps trying, and a constructor retries for up to 10 s. Publish, the command
// poisoned and broker.PoisonQueue retry each request for up to PublishTimeout. On sarama, both limits are 30 s.
//
// # Design of the package's own clients
//
// [Publisher] and [Subscriber] use franz-go. Its calls take contexts, and its rebalances move only the partitions that
// change their owner. Sarama's idempotent producer also pauses for 10 s after three failures.
//
// Within one Publish, a record is sent only after the previous record of its entity is confirmed, because a broker can
// refuse one record and accept the next. A Kafka transaction wraps a single Publish and nothing else. Adding the
// consumer's offsets to it would suggest that it is atomic with the SQL transaction, which it cannot be.
//
// The client's fetch wait is fixed, and a partition that is resumed or newly assigned must wait for the fetch in
// flight. So that wait is short, which would make an idle subscription send many requests. An idle subscription
// therefore sends a long fetch of its own on the client's connection. The client's next fetch queues behind it, and is
// answered without a further round trip as soon as a record arrives. The long fetch's records are discarded.
//
// A record that later ones overtake is copied, so that it does not keep its whole fetch in memory.
//
// Offsets are committed past the markers that end Kafka transactions. A marker that expired behind the committed offset
// would otherwise look like a record that was deleted unread.
//
// # Design of the clients on Watermill's configs
//
// Watermill's client is the specification for [WatermillPublisher] and [WatermillSubscriber]. They differ from it only
// where that is their purpose or safer, and their comments list those differences. The partitioner
// and the start offset stay as configured even at sarama's defaults, because a default cannot be told from a choice.
// Another partitioner would move the keys of a live topic, and another start offset would replay its history.
//
// The subscriber replaces Watermill's consume loop. The tracer hook could run several copies of that loop, but they
// would race to the output channel, ignore the end of the session while a message waits, and rejoin for ever at a
// record that cannot be unmarshalled. Undoing all that takes more code than a group handler of our own. The keys of
// Watermill's context values are private, so the package learns them by calling Watermill's getters with a probe
// context.
//
// When its buffer is full, the subscriber pauses the partition's fetches but keeps reading sarama's channel. A
// cooperative rebalance revokes a partition only by closing that channel, behind the records that are buffered in it.
// Reading ahead also means that a fetch is usually waiting at the broker, so commits and heartbeats have a connection
// of their own.
//
// A consumer group that starts at the newest offset stores that position as soon as it claims a partition. An instance
// leaves its group during a database outage, and would otherwise skip what arrives meanwhile on a quiet partition.
//
// A record that cannot be unmarshalled stops its partition. If the plugin held it in raw form, it would be retried
// without the unmarshaler, and the later events of its unknown entity would overtake it.
//
// Both subscribers pass a record's partition and raw key to the plugin in the message's context. Metadata would not do,
// because handlers copy it to other topics, where it would be wrong.
//
// [guide to Kafka]: https://github.com/watermillidempotent/watermill-idempotent/blob/main/docs/brokers/kafka.md
// [guide to Watermill's clients]: https://github.com/watermillidempotent/watermill-idempotent/blob/main/docs/brokers/watermill.md
package kafkashard
