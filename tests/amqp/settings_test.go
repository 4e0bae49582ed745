package amqp_test

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"

	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// The permissions of docs/brokers/rabbitmq.md.
const (
	groupOnly     = `^TOPIC\.group([. ]|$)`
	groupAndTopic = `^TOPIC(\.group(\.|$)|$)`
)

func TestLeastPermissions(t *testing.T) {
	onBoth(t, func(f *fixture) {
		const exactNames = `^TOPIC(\.group(\.000|\.unrouted.*|\.m\..*)?)?$`
		publisher := f.publisher(f.config(f.user(permissions{"^$", "^TOPIC$", "^$"})))
		for _, p := range []permissions{
			{groupAndTopic, groupOnly, groupAndTopic},
			{groupOnly, groupOnly, groupAndTopic}, // The topic's exchange exists by now.
			{exactNames, exactNames, exactNames},
		} {
			r := f.readAhead(f.config(oneShard, f.user(p)))
			require.NoError(f, publisher.Publish(f.topic, newMessage("a", "1")))
			f.foreign(amqp.Publishing{Body: []byte("2")})
			brokers.AckBackward(r.WantPayloadsFromTo(1, 2))
			r.Stop()
			require.Empty(f, r.Warnings())
		}
	})
}

func TestMissingPermissionIsNamed(t *testing.T) {
	onBoth(t, func(f *fixture) {
		for _, test := range []struct {
			has               permissions
			missing, resource string
		}{
			{permissions{groupOnly, groupOnly, groupAndTopic}, "configure", f.topic},
			{permissions{groupAndTopic, groupOnly, groupOnly}, "read", f.topic},
			{permissions{groupAndTopic, "unrouted", groupAndTopic}, "write", f.topic + ".group.000"},
		} {
			subscriber := brokers.Open(amqpshard.NewSubscriber(f.config(oneShard, f.user(test.has)), nil))(f)
			_, err := subscriber.Subscribe(f.Context(), f.topic)
			require.ErrorContains(f, err, fmt.Sprintf("needs %s permission on %q", test.missing, test.resource))
		}
		config := f.config(oneShard, f.user(permissions{groupAndTopic, groupOnly, `^TOPIC(\.group(\.[mu].*)?)?$`}))
		f.readAhead(config).AwaitWarning(fmt.Sprintf("needs read permission on %q", f.topic+".group.000"))
		require.ErrorContains(f, f.publisher(config).Publish(f.topic, newMessage("a", "")), "needs write permission")
	})
}

func TestHarmfulPoliciesAreReported(t *testing.T) {
	onBoth(t, func(f *fixture) {
		settings := []string{
			`"delivery-limit":3`, `"max-length":10`, `"max-length-bytes":999`, `"message-ttl":60000`, `"expires":600000`,
		}
		if f.atLeast(4, 3) {
			settings = append(settings, `"delayed-retry-type":"all","delayed-retry-min":5000`)
		}
		f.applyPolicy("{" + strings.Join(settings, ",") + "}")
		address, err := url.Parse(f.managementURL())
		require.NoError(f, err)
		address.User = nil
		config := f.config(oneShard, f.user(permissions{groupAndTopic, groupOnly, groupAndTopic}))
		config.ManagementURL = address.String()
		r := f.readAhead(config)
		for _, setting := range settings {
			r.AwaitWarning("the policy setting " + strings.Split(setting, `"`)[1] + " ")
		}

		address.User = url.UserPassword(f.topic, "mistyped")
		config.ManagementURL = address.String()
		r = f.readAhead(config)
		r.AwaitWarning("status 401")
		require.NotContains(f, r.Warnings(), "mistyped")
	})
}

// The overriding policy is that of docs/brokers/rabbitmq.md.
func TestOverridingPolicyKeepsABacklogThroughRestarts(t *testing.T) {
	onBoth(t, func(f *fixture) {
		f.applyPolicy(`{"delivery-limit":1,"max-length":10}`)
		f.applyPolicyWithPriority(100, `{"overflow":"reject-publish"}`)
		config := f.config(oneShard)
		f.publishBacklog(config, 50)
		for restarts := range 4 {
			r := f.readAhead(config)
			r.WantPayloadsFromTo(1, 50)
			r.Stop()
			require.Equal(f, restarts == 3, strings.Contains(r.Warnings(), "delivery-limit"), "after %d restarts", restarts)
		}
	})
}

func TestMetadataAboveALoweredFrameMaxIsRefused(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.config(oneShard, func(c *amqpshard.Config) { c.Connection.FrameSize = 8192 })
		f.subscriber(config)
		publisher, large := f.publisher(config), newMessage("a", "1")
		large.Metadata.Set("note", strings.Repeat("x", 10_000))
		err := publisher.Publish(f.topic, large)
		require.ErrorIs(f, err, ordering.ErrInvalidMessage)
		require.ErrorContains(f, err, "frame_max is 8192")
		require.NoError(f, publisher.Publish(f.topic, newMessage("a", "2")))
	})
}

func TestLongestTopicName(t *testing.T) {
	onBoth(t, func(f *fixture) {
		f.topic += strings.Repeat("x", 242-len(f.topic+".group"))
		config := f.config(oneShard)
		f.publishBacklog(config, 1)
		f.readAhead(config).WantPayloadsFromTo(1, 1)
		config.Shards = 2
		require.ErrorIs(f, brokers.Open(amqpshard.NewSubscriber(config, nil))(f).SubscribeInitialize(f.topic), ordering.ErrShards)
	})
}

func TestLimitsOfAVirtualHostAreNamed(t *testing.T) {
	onBoth(t, func(f *fixture) {
		f = f.newVirtualHost()
		subscriber := brokers.Open(amqpshard.NewSubscriber(f.config(oneShard), nil))(f)
		limit := func(name string, value int) {
			f.manage(http.MethodPut, "vhost-limits/"+f.vhost()+"/"+name, fmt.Sprintf(`{"value":%d}`, value))
		}
		const unlimited = -1

		limit("max-queues", 0)
		err := subscriber.SubscribeInitialize(f.topic)
		assert.ErrorContains(f, err, "queue limit")
		assert.NotContains(f, fmt.Sprint(err), "other settings")
		limit("max-queues", unlimited)

		limit("max-connections", 0)
		assert.ErrorContains(f, subscriber.SubscribeInitialize(f.topic), "connection limit")
		limit("max-connections", unlimited)

		f.with(func(ch *amqp.Channel) {
			_, err := ch.QueueDeclare(f.plainQueue(), true, false, false, false, nil)
			require.NoError(f, err)
		})
		require.ErrorContains(f, subscriber.SubscribeInitialize(f.topic), "it exists with other settings")
	})
}

// The subscriber could not restore the binding if somebody deleted it, and the group would miss messages in silence.
func TestWithdrawnPermissionToBindTheGroupIsReported(t *testing.T) {
	onEither(t, func(f *fixture) {
		config := f.config(oneShard, f.user(permissions{groupAndTopic, groupOnly, groupAndTopic}))
		address, err := url.Parse(config.URLs[0])
		require.NoError(f, err)
		r := f.readAhead(config)
		f.permit(address.User.Username(), permissions{groupAndTopic, groupOnly, groupOnly})
		r.AwaitWarning(fmt.Sprintf("needs read permission on %q", f.topic))
	})
}
