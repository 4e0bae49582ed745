package kafka_test

import (
	"os"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/load"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

func needCluster(t *testing.T) {
	t.Helper()
	if os.Getenv("TEST_CLUSTER") == "" {
		t.Skip("make test-cluster runs it")
	}
}

// Each of three brokers is killed, stands still and is restarted, while 20,000 events and more of 200 entities are
// published, some twice and some late. An instance starts while a broker is away.
func TestCluster(t *testing.T) {
	needCluster(t)
	nodes := services.NewCluster(t, services.Kafka, 3)
	config, topic := configFor(nil), unique("topic")
	for _, node := range nodes {
		config.Brokers = append(config.Brokers, node.Value())
	}
	config.Shards, config.PublishTimeout = 12, time.Minute
	db := testdb.Open(t, testdb.PGX)
	db.SetMaxOpenConns(40)
	store, err := deduplicator.Open(t.Context(), db)
	require.NoError(t, err)
	l := load.Start(t, db, 200, publisher(t, config), topic, load.AsPublished, load.ByNumber)
	instance := func() {
		router := message.NewDefaultRouter(watermill.NopLogger{})
		for i, handler := range []string{load.AsPublished, load.ByNumber} {
			config := config
			config.Group += strconv.Itoa(i)
			load.Handle(router, store, handler, topic, subscriber(t, config))
		}
		routers.Run(t, router)
	}
	instance()
	instance()
	l.CatchUp("the start")

	admin, err := sarama.NewClusterAdmin(config.Brokers, nil)
	require.NoError(t, err)
	defer admin.Close()     //nolint:errcheck // it only reads
	inSync := func() bool { // or the next fault would be that of two brokers
		topics, err := admin.DescribeTopics([]string{topic, "__consumer_offsets"})
		return err == nil && !slices.ContainsFunc(topics, func(topic *sarama.TopicMetadata) bool {
			return slices.ContainsFunc(topic.Partitions, func(p *sarama.PartitionMetadata) bool { return len(p.Isr) < len(nodes) })
		})
	}
	start := func(node *services.Instance) error { return node.Start(t.Context()) }
	another := sync.OnceFunc(instance)
	for _, fault := range []struct {
		name       string
		begin, end func(*services.Instance) error
	}{
		{"a broker is killed", (*services.Instance).Kill, start},
		{"a broker stands still", (*services.Instance).Pause, func(node *services.Instance) error {
			time.Sleep(time.Duration(env.Number(t, "CLUSTER_FREEZE", 20)) * time.Second)
			return node.Resume()
		}},
		{"a broker is restarted", func(node *services.Instance) error { return node.Stop(t.Context()) }, start},
	} {
		t.Run(fault.name, func(t *testing.T) {
			for _, node := range nodes {
				l.Slowest()
				require.NoError(t, fault.begin(node))
				another()
				l.CatchUp(fault.name)
				require.NoError(t, fault.end(node))
				require.Eventually(t, inSync, 3*time.Minute, 100*time.Millisecond, "a replica stays behind")
				t.Logf("a publisher waited %v at most", l.Slowest())
			}
		})
	}

	l.Finish(20000)
}
