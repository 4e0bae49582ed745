package kafkaprogress

import (
	"cmp"
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkatopic"
)

// Commit is a group's offset in a partition. Kafka stores a [Progress] in this form.
type Commit struct {
	Offset   int64
	Metadata string
}

// Fetch returns a group's stored offsets on a topic, by partition. A group that does not exist has none.
func Fetch(ctx context.Context, client kmsg.Requestor, group, topic string) (map[int32]Commit, error) {
	request := kmsg.NewPtrOffsetFetchRequest()
	request.Group = group
	response, err := request.RequestWith(ctx, client)
	if err != nil {
		return nil, fmt.Errorf("group %q: %w", group, err)
	}
	commits, code := map[int32]Commit{}, response.ErrorCode
	for _, t := range response.Topics {
		for _, p := range t.Partitions {
			if code = cmp.Or(code, p.ErrorCode); t.Topic == topic && p.Offset >= 0 {
				commits[p.Partition] = Commit{Offset: p.Offset, Metadata: *cmp.Or(p.Metadata, new(string))}
			}
		}
	}
	return commits, GroupError(group, code)
}

// GroupError converts a response's error code to an error. It returns nil for a consumer group that does not exist,
// which only newer brokers report as an error.
func GroupError(group string, code int16) error {
	if code == 0 || code == kerr.GroupIDNotFound.Code {
		return nil
	}
	return fmt.Errorf("group %q: %w", group, kerr.ErrorForCode(code))
}

// Store commits offsets on the topic with that name and id. It adds them to request, which must name the group.
func Store(
	ctx context.Context, client kmsg.Requestor, request *kmsg.OffsetCommitRequest, topic string, id [16]byte,
	commits map[int32]Commit,
) error {
	committed := kmsg.OffsetCommitRequestTopic{Topic: topic, TopicID: id}
	for partition, commit := range commits {
		p := kmsg.NewOffsetCommitRequestTopicPartition()
		p.Partition, p.Offset, p.Metadata = partition, commit.Offset, &commit.Metadata
		committed.Partitions = append(committed.Partitions, p)
	}
	request.Topics = []kmsg.OffsetCommitRequestTopic{committed}
	response, err := request.RequestWith(ctx, client)
	if err != nil || len(response.Topics) != 1 {
		return cmp.Or(err, kafkatopic.ErrIncomplete)
	}
	for _, p := range response.Topics[0].Partitions {
		err = cmp.Or(err, kerr.ErrorForCode(p.ErrorCode))
	}
	return err
}
