package kafkaprogress

import (
	"cmp"
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// Commit is a partition's [Progress] as Kafka stores it.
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
	if code != 0 && code != kerr.GroupIDNotFound.Code {
		return commits, fmt.Errorf("group %q: %w", group, kerr.ErrorForCode(code))
	}
	return commits, nil
}
