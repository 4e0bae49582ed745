package kafkashard_test

import (
	"hash/fnv"
	"math/rand/v2"
	"strconv"
	"testing"

	"github.com/IBM/sarama"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/seeds"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

var stockPartitioner = kafkashard.PublisherConfig(nil).OverwriteSaramaConfig.Producer.Partitioner

// Each partitioner places every key where sarama does with the corresponding setting.
func TestPartitioners(t *testing.T) {
	t.Parallel()
	for partitioner, constructor := range map[ordering.Partitioner]sarama.PartitionerConstructor{
		"":                                 stockPartitioner,
		ordering.Murmur2Partitioner:        stockPartitioner,
		ordering.CRC32Partitioner:          sarama.NewConsistentCRCHashPartitioner,
		ordering.FNV1aPartitioner:          sarama.NewHashPartitioner,
		ordering.FNV1aReferencePartitioner: sarama.NewReferenceHashPartitioner,
	} {
		t.Run(string(partitioner), func(t *testing.T) {
			t.Parallel()
			theirs := constructor("topic")
			seed := seeds.FromEnv(t, "PARTITIONER_SEED")
			random := rand.New(rand.NewPCG(seed, 0))
			for range 20_000 {
				key, n := make([]byte, random.IntN(ordering.MaxKeyLength+1)), 1+random.IntN(1000)
				for i := range key {
					key[i] = byte(random.Uint32())
				}
				want, err := theirs.Partition(&sarama.ProducerMessage{Key: sarama.ByteEncoder(key)}, int32(n))
				if got := partitioner.Shard(string(key), n); err != nil || got != int(want) {
					t.Fatalf("seed %d, key %q, %d partitions: %d, sarama has %d (%v)", seed, key, n, got, want, err)
				}
			}
		})
	}
}

// franz-go places keys in the same way: with its default, and with what it has
// for topics of sarama.
func TestPartitionersOfFranzGo(t *testing.T) {
	t.Parallel()
	fnv1a := func(key []byte) uint32 {
		h := fnv.New32a()
		_, _ = h.Write(key)
		return h.Sum32()
	}
	for p, theirs := range map[ordering.Partitioner]kgo.Partitioner{
		ordering.Murmur2Partitioner:        kgo.StickyKeyPartitioner(nil),
		ordering.FNV1aPartitioner:          kgo.StickyKeyPartitioner(kgo.SaramaCompatHasher(fnv1a)),
		ordering.FNV1aReferencePartitioner: kgo.StickyKeyPartitioner(kgo.KafkaHasher(fnv1a)),
	} {
		topic := theirs.ForTopic("topic")
		for i := range 5_000 {
			key, n := strconv.Itoa(i*i), 1+i%50
			if got, want := p.Shard(key, n), topic.Partition(&kgo.Record{Key: []byte(key)}, n); got != want {
				t.Fatalf("%s, key %s of %d: %d, franz-go has %d", p, key, n, got, want)
			}
		}
	}
}
