package kafkashard

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkaprobe"
	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkaprogress"
	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkatopic"
)

var errStarting = errors.New("this instance is looking up where its consumer group starts")

// startPatience is how long a member waits for another to commit the group's start, before it does that itself. The other
// may have died, or have no StartAt.
const startPatience = 5 * time.Second

type commits = map[int32]kafkaprogress.Commit

// groupStart turns a subscription's StartAt into its consumer group's first offsets on a topic.
//
// Producers choose their records' timestamps, so a new record can look older than StartAt. Timestamps therefore decide
// only once: before the group reads anything, the member with partition 0 commits the start of all partitions in one
// request. From then on, any offset shows that the group has started. A partition without one has been added since, and
// is read from its oldest record. The commit is a member's, because Kafka refuses any other while the group reads another
// topic.
type groupStart struct {
	hasPartitionZero bool

	fetch func() (commits, error)               // returns the group's offsets, without the partitions that have none
	list  func(timestamp int64) map[int32]int64 // returns the offsets of those partitions whose leaders respond
	store func(commits) error
}

// offsets returns the group's offsets, after committing its start if it has none.
func (g groupStart) offsets(ctx context.Context, sub prefetch.Subscription, topic string, partitions []int32) (commits, error) {
	for began := time.Now(); ; {
		if stored, err := g.fetch(); err != nil || len(stored) > 0 {
			return stored, err
		}
		if g.hasPartitionZero || time.Since(began) > startPatience {
			break
		}
		if !async.Pause(ctx, fetchWait) {
			return nil, ctx.Err()
		}
	}
	// A partition without a record since StartAt starts at its end. Ask for the ends first, or a record that arrives
	// between the two requests would be skipped.
	ends := g.list(kafkatopic.Latest)
	firsts := g.list(sub.StartAt.UnixMilli())
	if len(ends) < len(partitions) || len(firsts) < len(partitions) {
		return nil, errNoOffsets
	}
	starts := commits{}
	for number, offset := range ends {
		if firsts[number] >= 0 {
			offset = min(offset, firsts[number])
		}
		starts[number] = kafkaprogress.Commit{Offset: offset}
	}
	// A member whose startPatience has passed may commit too, and Kafka has no conditional commit. If the group still has no
	// offsets, then these ends are from before any member began to read, so either commit skips nothing newer.
	if stored, err := g.fetch(); err != nil || len(stored) > 0 {
		return stored, err
	}
	if err := g.store(starts); err != nil {
		return nil, err
	}
	sub.Logger.Info("The consumer group had no offsets, and starts at the configured time",
		watermill.LogFields{"topic": topic, "start_at": sub.StartAt.Format(time.RFC3339)})
	return starts, nil
}

func startError(err error) error { return fmt.Errorf("store the consumer group's start: %w", err) }

// applyStart gives the group's start to those new partitions that have no offset. It retries until ctx ends, because an
// error would make the client give up its other partitions too.
func (m *member) applyStart(ctx context.Context, offsets map[int32]kgo.Offset) error {
	isMissing := func(offset kgo.Offset) bool { return offset.EpochOffset().Offset < 0 }
	for slices.ContainsFunc(slices.Collect(maps.Values(offsets)), isMissing) {
		_, hasPartitionZero := offsets[0]
		stored, err := m.startOffsets(ctx, hasPartitionZero)
		if err == nil {
			for number, offset := range offsets {
				if commit, isStored := stored[number]; isStored && isMissing(offset) {
					offsets[number] = kgo.NewOffset().At(commit.Offset)
				}
			}
			break
		}
		if !async.Pause(ctx, retryAfter) {
			return ctx.Err()
		}
		m.logRead(startError(err))
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.lacksOffsets = nil
	m.updateReadiness()
	return nil
}

func (m *member) startOffsets(ctx context.Context, hasPartitionZero bool) (commits, error) {
	topic, err := describeTopic(ctx, m.client, m.topic)
	if err != nil {
		return nil, err
	}
	var numbers []int32
	for _, p := range topic.Partitions {
		numbers = append(numbers, p.Partition)
	}
	client, request := kafkaprobe.Patient{Client: m.client}, kmsg.NewPtrOffsetCommitRequest()
	request.Group, _ = m.client.OptValue(kgo.ConsumerGroup).(string)
	request.MemberID, request.Generation = m.client.GroupMetadata()
	return groupStart{
		hasPartitionZero: hasPartitionZero,

		fetch: func() (commits, error) { return kafkaprogress.Fetch(ctx, client, request.Group, m.topic) },
		list: func(timestamp int64) map[int32]int64 {
			return listOffsets(ctx, m.client, m.topic, numbers, timestamp, kafkatopic.ReadCommitted)
		},
		store: func(c commits) error { return kafkaprogress.Store(ctx, client, request, m.topic, topic.TopicID, c) },
	}.offsets(ctx, m.Subscription, m.topic, numbers)
}

// applyStart gives the group's start to a session, whose claims have not begun. Sarama has fetched their offsets
// already, perhaps before the start was committed.
func (m *groupMember) applyStart(session sarama.ConsumerGroupSession) error {
	numbers, err := m.client.Partitions(m.topic)
	if err != nil {
		return err
	}
	stored, err := groupStart{
		hasPartitionZero: slices.Contains(session.Claims()[m.topic], 0),

		fetch: func() (commits, error) { return m.client.committed(m.topic, numbers...) },
		list: func(timestamp int64) map[int32]int64 {
			return m.client.offsets(m.topic, numbers, timestamp, sarama.ReadCommitted)
		},
		store: func(c commits) error { return m.client.commit(session, m.topic, c) },
	}.offsets(m.ctx, m.Subscription, m.topic, numbers)
	for number, commit := range stored {
		session.MarkOffset(m.topic, number, commit.Offset, "") // This ignores other members' partitions.
	}
	return err
}

// commit stores offsets as the member of a session. The session's own Commit covers only its claims, and returns no error.
func (c *groupClient) commit(session sarama.ConsumerGroupSession, topic string, offsets commits) error {
	request := sarama.NewOffsetCommitRequest(&c.settings, c.group)
	request.ConsumerID, request.ConsumerGroupGeneration = session.MemberID(), session.GenerationID()
	const noEpoch = -1
	for number, commit := range offsets {
		request.AddBlockWithLeaderEpoch(topic, number, commit.Offset, noEpoch, 0, "")
	}
	response, err := askCoordinator(c, (*sarama.Broker).CommitOffset, request)
	if err != nil {
		return err
	}
	for _, code := range response.Errors[topic] {
		err = cmp.Or(err, kerr.ErrorForCode(int16(code)))
	}
	return err
}
