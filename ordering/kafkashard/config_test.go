package kafkashard_test

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// K1: what contradicts itself or the promises of the package is refused by its name, and nothing connects.
func TestConfigIsRefused(t *testing.T) {
	t.Parallel()
	options := func(opts ...kgo.Opt) func(*kafkashard.Config) {
		return func(c *kafkashard.Config) { c.Options = opts }
	}
	for want, change := range map[string]func(*kafkashard.Config){
		"Brokers is []":              func(c *kafkashard.Config) { c.Brokers = nil },
		"unable to parse port":       func(c *kafkashard.Config) { c.Brokers = []string{"a:kafka"} },
		"Group is empty":             func(c *kafkashard.Config) { c.Group = "" },
		"Shards is -1":               func(c *kafkashard.Config) { c.Shards = -1 },
		`partitioner "md5"`:          func(c *kafkashard.Config) { c.Partitioner = "md5" },
		"PublishTimeout is -1ns":     func(c *kafkashard.Config) { c.PublishTimeout = -1 },
		"HandlerTimeout is -1ns":     func(c *kafkashard.Config) { c.HandlerTimeout = -1 },
		"acks=all":                   options(kgo.RequiredAcks(kgo.LeaderAck())),
		"kgo.RequiredAcks":           options(kgo.RequiredAcks(kgo.LeaderAck()), kgo.DisableIdempotentWrite(), kgo.MaxProduceRequestsInflightPerBroker(1)),
		"kgo.DisableIdempotentWrite": options(kgo.DisableIdempotentWrite(), kgo.MaxProduceRequestsInflightPerBroker(1)),
		"kgo.RecordPartitioner":      options(kgo.RecordPartitioner(kgo.RoundRobinPartitioner())),
		"kgo.TransactionalID":        options(kgo.TransactionalID("x")),
		"kgo.AllowAutoTopicCreation": options(kgo.AllowAutoTopicCreation()),
		"kgo.ConsumeResetOffset":     options(kgo.ConsumeResetOffset(kgo.NewOffset().AtEnd())),
		"kgo.ConsumeStartOffset":     options(kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd())),
		"kgo.AdjustFetchOffsetsFn":   options(kgo.AdjustFetchOffsetsFn(dropOffsets)),
		"ProduceTopicAlways":         options(kgo.DefaultProduceTopic("other"), kgo.DefaultProduceTopicAlways()),
		"kgo.MaxVersions":            options(kgo.MaxVersions(kversion.V0_10_2())),
		"ShareGroup":                 options(kgo.ShareGroup("shared")),
		"PrefetchBytes is -1":        func(c *kafkashard.Config) { c.PrefetchBytes = -1 },
		"autocommitting":             options(kgo.DisableAutoCommit()),
		"revoked":                    options(kgo.OnPartitionsRevoked(func(context.Context, *kgo.Client, map[string][]int32) {})),
		"session timeout":            options(kgo.SessionTimeout(1)),
		"for several clients":        options(kgo.WithHooks(&metrics{})),
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			config := kafkashard.Config{Brokers: []string{"127.0.0.1:1"}, Group: "group"}
			change(&config)
			if _, err := kafkashard.NewSubscriber(config, nil); !errors.Is(err, ordering.ErrInvalidOption) || !strings.Contains(err.Error(), want) {
				t.Errorf("%v does not say %q", err, want)
			}
		})
	}
}

func dropOffsets(context.Context, map[string]map[int32]kgo.Offset) (map[string]map[int32]kgo.Offset, error) {
	return map[string]map[int32]kgo.Offset{}, nil
}

// metrics are like those of franz-go's kprom, which ended the process when a topic was subscribed.
type metrics struct{ registered bool }

func (m *metrics) OnNewClient(*kgo.Client) {
	if m.registered {
		panic("duplicate metrics collector registration attempted")
	}
	m.registered = true
}

func (m *metrics) OnClientClosed(*kgo.Client) { m.registered = false }
