package kafkashard

import (
	"errors"
	"sync"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// topicLookup is what the brokers have said about a topic. A publisher asks before it first uses a topic, and again
// after the topic has seemed to be gone.
type topicLookup struct {
	id         topicID
	partitions int
}

// writtenTopics decides when a producer's client is purged of a topic.
//
// A client can write to a recreated topic only after a purge. But a purge restarts the sequence numbers of the topic's
// batches. If the topic is still the same, the brokers then take the next batches for duplicates, and confirm them
// without storing them. An error is no evidence of a new topic, because a broker that has just started can lack one that
// exists. So the decision waits for the next lookup that finds the topic.
type writtenTopics struct {
	byName  sync.Map   // of *writtenTopic
	purging sync.Mutex // lets only one of several concurrent calls act on a lookup
}

// writtenTopic is a client's state for one topic.
type writtenTopic struct {
	lookup atomic.Pointer[topicLookup] // the latest one that has been acted on

	// accepted counts the records that the client has buffered for sending. A client that has seen two ids for the topic
	// accepts no more until it is purged.
	accepted atomic.Int64
	stuckAt  atomic.Pointer[int64] // the value of accepted when the client last refused a record for that reason
}

// OnProduceRecordPartitioned implements [kgo.HookProduceRecordPartitioned].
func (w *writtenTopics) OnProduceRecordPartitioned(r *kgo.Record, _ int32) {
	if written, isKnown := w.byName.Load(r.Topic); isKnown {
		written.(*writtenTopic).accepted.Add(1)
	}
}

// follow returns the client's state for a topic. If the latest lookup shows a new topic, it purges the client first.
func (w *writtenTopics) follow(client *kgo.Client, topic string, known *shards) *writtenTopic {
	latest := func() *topicLookup {
		stored, _ := known.lookups.Load(topic)
		return stored.(*topicLookup)
	}
	stored, isKnown := w.byName.Load(topic)
	if !isKnown {
		stored, _ = w.byName.LoadOrStore(topic, &writtenTopic{})
	}
	written := stored.(*writtenTopic)
	if written.lookup.Load() == latest() {
		return written
	}
	w.purging.Lock()
	defer w.purging.Unlock()
	before, now := written.lookup.Load(), latest()
	if before != nil && before != now && written.needsPurge(client, topic, *before, *now) {
		client.PurgeTopicsFromProducing(topic)
		written.stuckAt.Store(nil)
	}
	written.lookup.Store(now)
	return written
}

func (w *writtenTopic) needsPurge(client *kgo.Client, topic string, before, now topicLookup) bool {
	var none topicID
	if before.id == none || now.id == none {
		// Without ids, the client goes on with a recreated topic by itself, unless that has fewer partitions.
		leader, _, _ := client.PartitionLeader(topic, int32(now.partitions)) //nolint:gosec // Kafka counts them in 32 bits.
		return leader >= 0
	}
	// The client makes its own lookups, so it can have seen another id although both of these agree.
	stuckAt := w.stuckAt.Load()
	return before.id != now.id || stuckAt != nil && *stuckAt == w.accepted.Load()
}

// noteFailure takes a record's error, and the value of accepted before the record was produced. If that is still the
// same, the error is the client's own. A broker's error reads the same, but may only mean that the broker lags.
func (w *writtenTopic) noteFailure(err error, accepted int64) {
	if errors.Is(err, kerr.UnknownTopicID) && accepted == w.accepted.Load() {
		w.stuckAt.Store(new(accepted))
	}
}
