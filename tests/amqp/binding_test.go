package amqp_test

import (
	"strings"
	"testing"

	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// ownBuilder stands for a builder that may bind its queues with any key.
type ownBuilder struct{ stock.DefaultTopologyBuilder }

// watermill-amqp v3 gives QueueBind.GenerateRoutingKey the topic, and v2 the queue's name.
func TestBindingFunctionOfWatermillAMQPv3IsReported(t *testing.T) {
	t.Parallel()
	const topic, direct = amqp.ExchangeTopic, amqp.ExchangeDirect
	same := func(name string) string { return name }
	prefixed := func(name string) string { return "shop." + name }
	topicOf := func(queue string) string { return strings.TrimSuffix(queue, ".group.000") }
	none := func(string) string { return "" }
	sharded := func(c *stock.Config) { *c = amqpshard.WithConsistentHash(*c, "group", 1) }
	for name, test := range map[string]struct {
		kind          string
		bind, publish func(string) string
		change        func(*stock.Config)
		warns         bool
	}{
		"a topic exchange":    {kind: topic, bind: same, publish: same, warns: true},
		"a direct exchange":   {kind: direct, bind: same, publish: same, warns: true},
		"keys with a prefix":  {kind: topic, bind: prefixed, publish: prefixed, warns: true},
		"a pattern":           {kind: topic, bind: func(name string) string { return name + ".#" }, publish: same, warns: true},
		"shards":              {kind: topic, bind: same, publish: same, change: sharded, warns: true},
		"a function for v2":   {kind: topic, bind: topicOf, publish: same},
		"the same on shards":  {kind: topic, bind: topicOf, publish: same, change: sharded},
		"a fanout exchange":   {kind: amqp.ExchangeFanout, bind: same, publish: same},
		"an unknown producer": {kind: direct, bind: same, publish: none},
		"a builder of its own": {
			kind: topic, bind: same, publish: same, change: func(c *stock.Config) { c.TopologyBuilder = &ownBuilder{} },
		},
		"shards for a queue that is named after the topic": {kind: topic, bind: same, publish: same, change: func(c *stock.Config) {
			c.Queue.GenerateName = stock.GenerateQueueNameTopicName
			sharded(c)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f, log := connect(t, services.Value(t, services.AMQP4)), logs.NewRecorder()
			config := f.watermillConfig(nil)
			config.Exchange.Type = test.kind
			config.QueueBind.GenerateRoutingKey, config.Publish.GenerateRoutingKey = test.bind, test.publish
			if test.change != nil {
				test.change(&config)
			}
			f.subscribe(brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, log))(t))
			if !test.warns {
				require.Empty(t, log.Errors())
				return
			}
			require.Len(t, log.Errors(), 1)
			require.ErrorContains(t, log.Errors()[0].Err, "QueueBind.GenerateRoutingKey")
			require.ErrorContains(t, log.Errors()[0].Err, "amqpv3.Convert")
		})
	}
}
