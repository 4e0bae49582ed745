package broker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/IBM/sarama"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkaprogress"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// This file decides what may be requeued or discarded on Kafka.

func (k *kafkaPoison) check(ctx context.Context, target Target, repair RepairOptions) (string, error) {
	switch {
	case target.Queue != "":
		return "", errors.New("there are no queues on Kafka: name a consumer group")
	case k.options.KafkaUnmarshaler != nil && k.options.Publisher == nil:
		return "", invalid("PoisonOptions has a KafkaUnmarshaler but no Publisher that writes its format")
	}
	ctx, cancel := context.WithTimeout(ctx, k.timeout())
	defer cancel()
	topic, err := k.admin.topic(ctx, target.Topic)
	if err != nil {
		return "", err
	}
	k.sizes[target.Topic] = len(topic.Partitions)
	compaction := k.compactionRisks(ctx, target.Topic)
	switch risks := strings.Join(slices.Concat(compaction, k.readerRisks(ctx, target, len(topic.Partitions))), "; "); {
	case len(compaction) > 0 && !repair.AnyOrder:
		return "", fmt.Errorf("topic %q: %s; only if the entities have had no later events, or you know that the topic "+
			"keeps all records, set AnyOrder (--any-order) together with AllGroups (--all-groups); otherwise discard the "+
			"dead letters", target.Topic, risks)
	case risks == "":
		return fmt.Sprintf("no other consumer group reads topic %q; this check cannot see readers without a group, "+
			"some groups without offsets, mirrors, or groups that start later", target.Topic), nil
	case repair.AllGroups:
		return fmt.Sprintf("topic %q: %s", target.Topic, risks), nil
	default:
		return "", fmt.Errorf("topic %q: %s; %w", target.Topic, risks, errNeedsAllGroups)
	}
}

// recordPosition is where the record of a failed event is in its own topic.
type recordPosition struct {
	partition int32
	offset    int64
}

// positionIn reads the position from a dead letter's headers. It returns nil if they have none.
func positionIn(headers []kgo.RecordHeader) *recordPosition {
	values := map[string]string{}
	for _, header := range headers {
		if header.Key == kafkashard.PartitionMetadata || header.Key == kafkashard.OffsetMetadata {
			values[header.Key] = string(header.Value)
		}
	}
	partition, partitionErr := strconv.ParseInt(values[kafkashard.PartitionMetadata], 10, 32)
	offset, offsetErr := strconv.ParseInt(values[kafkashard.OffsetMetadata], 10, 64)
	if partitionErr != nil || offsetErr != nil {
		return nil
	}
	return &recordPosition{partition: int32(partition), offset: offset}
}

// missesPartition reports whether the default partitioner may send a dead letter to another partition than its entity's.
// It trusts a partitioner or publisher that the user has named, because partitions may have been added since the failure.
func (k *kafkaPoison) missesPartition(letter DeadLetter, target Target) bool {
	key, _ := kafkashard.RecordKey(letter.Message) // It is empty after an error.
	// A dead letter's mark begins with the record key with which it has failed.
	hadNoKey := key == "" || strings.HasPrefix(letter.Message.Metadata[envelope.Failed], " ")
	size, isRedirected := k.sizes[target.Topic], target.Topic != letter.Origin.Topic
	switch {
	case k.hasChosenPartitioner() || hadNoKey || size < 2 || isRedirected:
		return false
	case letter.failedAt == nil:
		// A dead letter that names no reader comes from Watermill's own subscriber, whose producers usually have
		// sarama's partitioner.
		return !letter.Origin.namesReader()
	}
	return int(letter.failedAt.partition) != ordering.Shard(key, size)
}

func (k *kafkaPoison) hasChosenPartitioner() bool {
	switch backend := k.backend.(type) {
	case kafka:
		return k.options.Publisher != nil || backend.config.Partitioner != ""
	case watermillKafka:
		chosen := reflect.ValueOf(backend.settings.Producer.Partitioner).Pointer()
		return k.options.Publisher != nil || chosen != reflect.ValueOf(sarama.NewMurmur2Partitioner).Pointer()
	}
	return false
}

func (k *kafkaPoison) errPartitioner() error {
	remedy := "name the producers' partitioner with kafkashard.Config.Partitioner (--partitioner)"
	if k.config.WatermillClients {
		remedy = "turn WatermillClients off for the poison queue, and " + remedy
	}
	return errors.New("it could miss its entity's partition: " + remedy + ", which is fnv1a for watermill-kafka's own " +
		"publisher, and murmur2 for this library's and Java's, also after partitions were added")
}

// commitDelay is how long a discard waits for a consumer group's next commit. Subscribers commit once a second.
const commitDelay = 3 * time.Second

// redeliveryCheck returns a check that refuses to discard a dead letter whose event Kafka would deliver again. A poisoned
// event has no recorded key, so it would then take effect. The check asks once about each reader.
func (k *kafkaPoison) redeliveryCheck(ctx context.Context) func(DeadLetter) error {
	lagging, deadline := map[Target]map[int32]int64{}, time.Time{}
	return func(letter DeadLetter) error {
		reader, at := letter.Origin, letter.failedAt
		if at == nil || reader.Group == "" {
			return nil
		}
		if _, isKnown := lagging[reader]; !isKnown {
			lagging[reader] = k.laggingOffsets(ctx, reader)
		}
		for {
			next, hasLag := lagging[reader][at.partition]
			if !hasLag || next > at.offset {
				return nil
			}
			deadline = cmp.Or(deadline, time.Now().Add(commitDelay))
			if time.Now().After(deadline) || !async.Pause(ctx, commitDelay/10) {
				return fmt.Errorf("its event would run again after a restart, because %s is at offset %d of partition %d, "+
					"and the event at %d: discard it when the group has passed it; if the group is gone for good, delete "+
					"it with kafka-consumer-groups.sh", reader, next, at.partition, at.offset)
			}
			lagging[reader] = k.laggingOffsets(ctx, reader)
		}
	}
}

// laggingOffsets returns where a consumer group would resume, for the partitions in which it has lag. If the brokers do
// not say, as for a topic that has been deleted, it gives a notice instead.
func (k *kafkaPoison) laggingOffsets(ctx context.Context, reader Target) (offsets map[int32]int64) {
	ctx, cancel := context.WithTimeout(ctx, k.timeout())
	defer cancel()
	err := retryKafka(ctx, func() error {
		topic, err := k.admin.topic(ctx, reader.Topic)
		if err != nil {
			return err
		}
		logs, logsErr := k.admin.logs(ctx, reader.Topic, len(topic.Partitions))
		commits, commitsErr := kafkaprogress.Fetch(ctx, k.admin.client, reader.Group, reader.Topic)
		groups, groupsErr := k.admin.groups(ctx, []string{reader.Group})
		if err := cmp.Or(logsErr, commitsErr, groupsErr); err != nil || !groups[reader.Group].exists {
			return err
		}
		offsets = map[int32]int64{}
		for _, log := range logs {
			// Without a commit, the group starts at the oldest record. That matters only while it reads the topic.
			commit, hasCommitted := commits[log.partition]
			isReader := hasCommitted || slices.Contains(groups[reader.Group].topics, reader.Topic)
			if next := max(commit.Offset, log.start); isReader && next < log.stableEnd {
				offsets[log.partition] = next
			}
		}
		return nil
	})
	if err != nil {
		k.notice("the broker will not say whether %s has lag (%v): if it has, a discarded event can run again", reader, err)
	}
	return offsets
}

func (k *kafkaPoison) isUnread(ctx context.Context, target Target) bool {
	ctx, cancel := context.WithTimeout(ctx, k.timeout())
	defer cancel()
	groups, err := k.admin.groups(ctx, []string{target.Group})
	group := groups[target.Group]
	// Kafka can list a group's members without their topics, as during a rebalance.
	hidesTopics := group.hasMembers && len(group.topics) == 0
	return err == nil && !hidesTopics && !slices.Contains(group.topics, target.Topic)
}

// compactionRisks describes how a requeued record could delete its entity's later events.
func (k *kafkaPoison) compactionRisks(ctx context.Context, topic string) []string {
	settings, err := k.admin.settings(ctx, topic)
	switch {
	case err != nil:
		return []string{fmt.Sprintf("the broker will not say whether it is compacted (%v), which needs the permission "+
			"DescribeConfigs, so a requeued record may replace newer ones of its key", err)}
	case settings.IsCompacted():
		return []string{"it is compacted, so a requeued record replaces newer ones of its key"}
	}
	return nil
}

// readerRisks describes how a requeued record could miss the target group, or affect other readers of the topic.
//
// Such a record can also reorder another group's events. Suppose that group A has failed on an entity's event 2, and
// group B on its event 1. If A's dead letter is requeued first, B gets that copy of event 2 before its own event 1.
func (k *kafkaPoison) readerRisks(ctx context.Context, target Target, partitions int) (risks []string) {
	var readers []string
	err := retryKafka(ctx, func() (err error) {
		readers, err = k.admin.readers(ctx, target.Topic, partitions)
		return err
	})
	if err == nil && target.Group != "" && !slices.Contains(readers, target.Group) {
		risks = append(risks, fmt.Sprintf("group %.255q does not read it", target.Group))
	}
	readers = slices.DeleteFunc(readers, func(group string) bool { return group == target.Group })
	if err != nil {
		risks = append(risks, fmt.Sprintf("the broker will not say who reads it (%v)", err))
	} else if len(readers) > 0 {
		risks = append(risks, fmt.Sprintf("the consumer groups %q receive a requeued record too", readers))
	}
	return risks
}
