package poisoned_test

import (
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

func TestDiscardOutlastsTheOffsetsRetentionAndARestart(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	services.Value(t, services.Kafka) // Start a second Kafka only where the tests run with one.
	server := services.NewInstance(t, services.ExpiringKafka)
	r := (&rig{TB: t, setUp: kafka, topic: "orders"}).service("stock", "kafka://"+server.Value())
	r.createAndPoison1234()
	r.runPoisonedCommand("discard", "1", "3", "--yes")

	// An ordinary offset that is committed after the discard shows when the retention has passed.
	outlast := func() {
		r.createTopics(r.topic)
		admin := r.admin()
		r.await("the expiry of the service's offset", func() bool {
			offsets, err := admin.ListConsumerGroupOffsets(r.group, nil)
			return err == nil && len(offsets.Blocks) == 0
		})
		r.createTopics(r.topic)
		require.Equal(t, "24", r.joinedUUIDs(r.poisonTopic))
	}
	outlast()
	require.NoError(t, server.Restart(t.Context()))
	outlast()
	r.runPoisonedCommand("requeue", "--all", "--yes")
	require.Equal(t, "24", r.joinedUUIDs(r.topic))
}

func TestCommitCarriesItsRetentionOrTheOperatorIsTold(t *testing.T) {
	t.Parallel()
	for oldest, lasts := range map[int16]bool{2: true, 5: false} {
		cluster := testdb.Must(kfake.NewCluster(kfake.NumBrokers(1), kfake.SeedTopics(1, "poison"),
			kfake.MaxVersions(kversion.V3_0_0())))(t)
		t.Cleanup(cluster.Close)
		r := &rig{TB: t, setUp: kafka, url: "kafka://" + cluster.ListenAddrs()[0], group: "stock", poisonTopic: "poison"}
		client := r.kafkaClient()
		require.NoError(t, client.ProduceSync(t.Context(), &kgo.Record{Topic: "poison"}).FirstErr())
		request := kmsg.ApiVersionsRequest{ClientSoftwareName: "test", ClientSoftwareVersion: "1"}
		keys := testdb.Must(request.RequestWith(t.Context(), client))(t).ApiKeys
		for i, key := range keys {
			if key.ApiKey == kmsg.OffsetCommit.Int16() {
				keys[i].MinVersion = oldest
			}
		}
		cluster.ControlKey(kmsg.ApiVersions.Int16(), func(request kmsg.Request) (kmsg.Response, error, bool) {
			cluster.KeepControl()
			return &kmsg.ApiVersionsResponse{Version: request.GetVersion(), ApiKeys: keys}, nil, true
		})
		var hasCommitted atomic.Bool
		cluster.ControlKey(kmsg.OffsetCommit.Int16(), func(request kmsg.Request) (kmsg.Response, error, bool) {
			hasCommitted.Store(true)
			assert.Equal(t, lasts, request.(*kmsg.OffsetCommitRequest).RetentionTimeMillis > 0)
			return nil, nil, false
		})

		output := r.runPoisonedCommand("discard", "--all", "--yes", "--progress-group", "stock.poisoned")
		require.True(t, hasCommitted.Load(), "no commit was checked")
		require.Equal(t, !lasts, strings.Contains(output, "offsets.retention.minutes"), output)
		require.Empty(t, r.list(r.poisonTopic))
	}
}

func TestDiscardInASecondTerminalIsNeverUndone(t *testing.T) {
	for moment, want := range map[string]struct{ requeued, staying string }{
		"question": {"", "124"}, "publish": {"1", "24"}, "report": {"1", "24"},
	} {
		t.Run(moment, func(t *testing.T) {
			on(t, []setUp{kafka}, func(r *rig) {
				r.createAndPoison1234()
				second := sync.OnceValue(r.command(poisonedProgram, "discard", "3", "--yes").Run)
				at := func(now string) {
					if now == moment {
						assert.NoError(r, second())
					}
				}
				queue := r.queue(r.poisonTopic, through(func(topic string, msg *message.Message) error {
					at("publish")
					return r.publisher.Publish(topic, msg)
				}))
				_, err := queue.Requeue(r.Context(), nil, broker.RepairOptions{
					Confirm: func(broker.RepairPlan) error { at("question"); return nil },
					Report:  func(broker.DeadLetter, error) { at("report") },
				})
				require.ErrorContains(r, err, "another repair has run")
				require.Equal(r, want.requeued, r.joinedUUIDs(r.topic))
				require.Equal(r, want.staying, r.joinedUUIDs(r.poisonTopic))
			})
		})
	}
}

func TestWhatAnotherGroupOfTheServiceHasDiscardedStaysDiscarded(t *testing.T) {
	on(t, []setUp{kafka}, func(r *rig) {
		r.createAndPoison1234()
		status := r.otherGroup("status")
		status.runPoisonedCommand("discard", "1", "3", "--yes")
		require.Contains(r, r.poisonedFails("list", "--also-group", status.group+"s"), "there is no consumer group")
		require.Contains(r, r.poisonedFails("list", "--group=stokc", "--also-group", status.group), "--progress-group")
		r.runPoisonedCommand("discard", "2", "--yes", "--also-group", status.group)
		require.Equal(r, "4", r.joinedUUIDs(r.poisonTopic), "also for a run that does not name that group")
	})
}
