package kafkashard

import (
	"context"
	"math/rand/v2"
	"reflect"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/seeds"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestStockPartitionerAgreesWithShard(t *testing.T) {
	t.Parallel()
	ours, isDynamic := stockConfig().Producer.Partitioner("topic").(sarama.DynamicConsistencyPartitioner)
	require.True(t, isDynamic)
	require.True(t, ours.RequiresConsistency())
	seed := seeds.FromEnv(t, "PARTITIONER_SEED")
	random := rand.New(rand.NewPCG(seed, 0))
	for range 20_000 {
		key, partitions := make([]byte, random.IntN(300)), 1+random.Int32N(1000)
		for i := range key {
			key[i] = byte(random.Uint32())
		}
		record := &sarama.ProducerMessage{Key: sarama.ByteEncoder(key)}
		want := int32(ordering.Shard(string(key), int(partitions)))
		got, err := ours.Partition(record, partitions)
		if err != nil || got != want || !ours.MessageRequiresConsistency(record) {
			t.Fatalf("seed %d, key %q, %d partitions: %d, Shard gives %d (%v)", seed, key, partitions, got, want, err)
		}
	}

	keyless, used := new(sarama.ProducerMessage), map[int32]bool{}
	require.False(t, ours.MessageRequiresConsistency(keyless))
	for range 1000 {
		partition, err := ours.Partition(keyless, 3)
		require.NoError(t, err)
		used[partition] = true
	}
	require.Equal(t, map[int32]bool{0: true, 1: true, 2: true}, used)
}

func TestSaramasCausesOfASessionsEndAreRecognized(t *testing.T) {
	t.Parallel()
	type verdict struct{ rebalance, loss bool }
	for cause, want := range map[error]verdict{
		nil:                                    {},
		sarama.ErrRebalanceInProgress:          {rebalance: true},
		sarama.ErrSessionPartitionCountChanged: {rebalance: true},
		sarama.ErrSessionConsumeClaimExited:    {},
		sarama.ErrSessionHeartbeatFailed:       {loss: true},
		sarama.ErrUnknownMemberId:              {loss: true},
		context.Canceled:                       {loss: true},
		context.DeadlineExceeded:               {loss: true},
	} {
		require.Equal(t, want, verdict{isRebalance(cause), isLoss(cause)}, "%v", cause)
	}
}

// The comments of WatermillSubscriber and NewWatermillPublisher list the same settings.
func TestOnlyTheDocumentedSaramaSettingsAreChanged(t *testing.T) {
	t.Parallel()
	given := sarama.NewConfig()
	changed := func(used *sarama.Config) []string {
		return differingFields("", reflect.ValueOf(*given), reflect.ValueOf(*used))
	}
	require.ElementsMatch(t, []string{".Net.MaxOpenRequests", ".Producer.RequiredAcks", ".Producer.Partitioner"},
		changed(producerSettings(given, func(string) {})))
	consuming, _ := consumerSettings(given, time.Minute)
	require.ElementsMatch(t, []string{".Consumer.Return.Errors", ".Consumer.IsolationLevel", ".Consumer.Group.Rebalance.Timeout"},
		changed(consuming))
}

func differingFields(path string, a, b reflect.Value) (paths []string) {
	isSection := a.Kind() == reflect.Struct && a.Type() != reflect.TypeFor[sarama.KafkaVersion]()
	switch {
	case isSection:
		for i := range a.NumField() {
			paths = append(paths, differingFields(path+"."+a.Type().Field(i).Name, a.Field(i), b.Field(i))...)
		}
	case a.Kind() == reflect.Func && a.Pointer() != b.Pointer(),
		a.Kind() != reflect.Func && !reflect.DeepEqual(a.Interface(), b.Interface()):
		paths = append(paths, path)
	}
	return paths
}
