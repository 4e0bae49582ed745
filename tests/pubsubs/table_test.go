// Package pubsubs_test runs one contract on the rows of docs/brokers/other.md that need no cloud SDK.
package pubsubs_test

import (
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/contract"
)

const ackDeadline = contract.AckDeadline

var table = []contract.Row{
	{Name: "jetstream", Open: jetStream(jetStreamDefaultPending), Deadline: ackDeadline},
	{Name: "jetstream one pending", Open: jetStream(1), Ordered: true, Deadline: ackDeadline},
	{Name: "jetstream pull", Open: jetStreamPull, Deadline: ackDeadline},
	{Name: "sql v3 postgresql", Open: sqlV3(testdb.PGX), Ordered: true, Deadline: ackDeadline},
	{Name: "sql v3 mysql", Open: sqlV3(testdb.MySQL), Ordered: true, Deadline: ackDeadline},
	{Name: "sql v4 postgresql", Open: sqlV4(testdb.PGX), Ordered: true, Deadline: ackDeadline},
	{Name: "sql v4 mysql", Open: sqlV4(testdb.MySQL), Ordered: true, Deadline: ackDeadline},
	{Name: "sql v4 queue of single rows", Open: sqlQueue(1, ackDeadline), Ordered: true, Deadline: ackDeadline},
	{Name: "sql v4 queue without deadline", Open: sqlQueue(100, 0), Ordered: true},
	{Name: "sql v4 delayed", Open: sqlDelayed(0)},
	{Name: "amqp v2 classic", Open: amqpV2("classic"), Ordered: true},
	{Name: "amqp v2 quorum", Open: amqpV2("quorum")},
	{Name: "amqp v3 classic", Open: amqpV3("classic"), Ordered: true},
	{Name: "amqp v3 quorum", Open: amqpV3("quorum")},
	{Name: "amqp v3 through amqpshard", Open: amqpV3Prefetching, Ordered: true},
	{Name: "kafka", Open: kafkaGroup, Ordered: true},
	{Name: "redis streams", Open: redisStreams},
	{Name: "gochannel", Open: goChannel},
	{Name: "http", Open: webhooks, Ordered: true},
}

func TestContract(t *testing.T) {
	t.Parallel()
	contract.Run(t, table)
}
