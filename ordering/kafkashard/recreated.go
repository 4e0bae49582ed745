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

	// isIDRefused is set while the last thing that the client has learned is that its id for the topic is unknown. No
	// record has been confirmed since.
	isIDRefused atomic.Bool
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
		written.isIDRefused.Store(false)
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
	// The client makes its own lookups, so it can hold a deleted topic's id although both of these agree. It would then
	// refuse all records for ever. If a lagging broker has refused the right id instead, the purge is harmless: the
	// producer has a new epoch after a failed batch, and has stored nothing under that yet.
	return before.id != now.id || w.isIDRefused.Load()
}

// note takes the result of a record. The client reports results one at a time, in the order in which it has them.
func (w *writtenTopic) note(err error) {
	switch {
	case err == nil && w.isIDRefused.Load():
		w.isIDRefused.Store(false)
	case errors.Is(err, kerr.UnknownTopicID):
		w.isIDRefused.Store(true)
	}
}
