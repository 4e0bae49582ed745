// Package pubsubs_test runs one contract on every row of the compatibility table in docs/pubsubs.md.
package pubsubs_test

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// ackDeadline replaces the default of 30 or 60 seconds wherever a Pub/Sub has one.
const ackDeadline = 500 * time.Millisecond

// pubSub creates clients. All subscribers of a topic continue from the same position.
type pubSub struct {
	publisher  func() (message.Publisher, error)
	subscriber func() (message.Subscriber, error)
}

// opener prepares a broker for the given topics until the end of the test.
type opener func(t *testing.T, topics ...string) pubSub

type row struct {
	name     string
	open     opener
	ordered  bool          // One instance receives a topic in order, also after an outage or a restart.
	deadline time.Duration // When the subscriber abandons a message; zero is never.
}

var table = []row{
	{name: "jetstream", open: jetStream(jetStreamDefaultPending), deadline: ackDeadline},
	{name: "jetstream one pending", open: jetStream(1), ordered: true, deadline: ackDeadline},
	{name: "jetstream pull", open: jetStreamPull, deadline: ackDeadline},
	{name: "sql v3 postgresql", open: sqlV3(testdb.PGX), ordered: true, deadline: ackDeadline},
	{name: "sql v3 mysql", open: sqlV3(testdb.MySQL), ordered: true, deadline: ackDeadline},
	{name: "sql v4 postgresql", open: sqlV4(testdb.PGX), ordered: true, deadline: ackDeadline},
	{name: "sql v4 mysql", open: sqlV4(testdb.MySQL), ordered: true, deadline: ackDeadline},
	{name: "sql v4 queue of single rows", open: sqlQueue(1, ackDeadline), ordered: true, deadline: ackDeadline},
	{name: "sql v4 queue without deadline", open: sqlQueue(100, 0), ordered: true},
	{name: "sql v4 delayed", open: sqlDelayed(0)},
	{name: "amqp v2 classic", open: amqpV2("classic"), ordered: true},
	{name: "amqp v2 quorum", open: amqpV2("quorum")},
	{name: "amqp v3 classic", open: amqpV3("classic"), ordered: true},
	{name: "amqp v3 quorum", open: amqpV3("quorum")},
	{name: "kafka", open: kafkaGroup, ordered: true},
	{name: "redis streams", open: redisStreams},
	{name: "gochannel", open: goChannel},
}
