// Package pubsubs_test runs one contract on the rows of docs/brokers/other.md that need no cloud SDK.
package pubsubs_test

import (
	"slices"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/contract"
)

const ackDeadline = contract.AckDeadline

func table(deadline time.Duration) []contract.Row {
	return []contract.Row{
		{Name: "jetstream", Open: jetStream(jetStreamDefaultPending, deadline), Deadline: deadline},
		{Name: "jetstream one pending", Open: jetStream(1, deadline), Ordered: true, Deadline: deadline},
		{Name: "jetstream pull", Open: jetStreamPull(deadline), Deadline: deadline},
		{Name: "sql v3 postgresql", Open: sqlV3(testdb.PGX, deadline), Ordered: true, Deadline: deadline},
		{Name: "sql v3 mysql", Open: sqlV3(testdb.MySQL, deadline), Ordered: true, Deadline: deadline},
		{Name: "sql v4 postgresql", Open: sqlV4(testdb.PGX, deadline), Ordered: true, Deadline: deadline},
		{Name: "sql v4 mysql", Open: sqlV4(testdb.MySQL, deadline), Ordered: true, Deadline: deadline},
		{Name: "sql v4 queue of single rows", Open: sqlQueueWithBatch(1, deadline), Ordered: true, Deadline: deadline},
		{Name: "sql v4 queue without deadline", Open: sqlQueueWithBatch(1, noAckDeadline), Ordered: true},
		{Name: "sql v4 delayed", Open: sqlDelayed(delayedSingleRows, deadline), Deadline: deadline},
		{Name: "amqp v2 classic", Open: amqpV2("classic"), Ordered: true},
		{Name: "amqp v2 quorum", Open: amqpV2("quorum")},
		{Name: "amqp v3 classic", Open: amqpV3("classic"), Ordered: true},
		{Name: "amqp v3 quorum", Open: amqpV3("quorum")},
		{Name: "amqp v3 through amqpshard", Open: amqpV3Prefetching, Ordered: true},
		{Name: "kafka", Open: kafkaGroup, Ordered: true, CannotCreate: true},
		{Name: "redis streams", Open: redisStreams},
		{Name: "gochannel", Open: goChannel},
		{Name: "http", Open: webhooks, Ordered: true, StoresNothing: true},
	}
}

func TestContract(t *testing.T) {
	t.Parallel()
	contract.Run(t, table(ackDeadline))
}

func TestFailureHandling(t *testing.T) {
	t.Parallel()
	oneOfEach := []string{"jetstream pull", "sql v4 postgresql", "amqp v3 quorum", "kafka", "redis streams", "http"}
	contract.RunFailureHandling(t, slices.DeleteFunc(table(contract.PoisonDeadline), func(row contract.Row) bool {
		return !need.Long() && !slices.Contains(oneOfEach, row.Name)
	}))
}
