package amqpshard

import (
	"crypto/tls"
	"errors"
	"net"
	"testing"
	"time"

	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// None of these configurations gets as far as connecting.
func TestWatermillClientsRefuseInvalidSettings(t *testing.T) {
	t.Parallel()
	for want, change := range map[string]func(*stock.Config){
		"missing Config.Marshaler": func(c *stock.Config) { c.Marshaler = nil },
		"TopologyBuilder is nil":   func(c *stock.Config) { c.TopologyBuilder = nil },
		"percent-encoded":          func(c *stock.Config) { c.Connection.AmqpURI = "amqp://user:%secret@host" },
		"both TLSConfig": func(c *stock.Config) {
			c.Connection.TLSConfig, c.Connection.AmqpConfig = &tls.Config{}, &amqp.Config{TLSClientConfig: &tls.Config{}}
		},
	} {
		config := stock.NewDurableQueueConfig("amqp://host")
		config.Connection.AmqpConfig = &amqp.Config{Dial: noNetwork}
		change(&config)
		_, publisherErr := NewWatermillPublisher(config, nil, nil)
		_, subscriberErr := NewWatermillSubscriber(config, WatermillOptions{}, nil)
		for _, err := range []error{publisherErr, subscriberErr} {
			require.ErrorIs(t, err, ordering.ErrInvalidOption)
			require.ErrorContains(t, err, want)
			require.NotContains(t, err.Error(), "secret")
		}
	}
	config := stock.NewDurableQueueConfig("amqp://host")
	config.Connection.AmqpConfig = &amqp.Config{Dial: noNetwork}
	options := WatermillOptions{HandlerTimeout: -time.Second, CloseTimeout: -time.Second, Prefetch: 2001, ManagementURL: "x"}
	_, err := NewWatermillSubscriber(config, options, nil)
	for _, want := range []string{"HandlerTimeout is -1s", "CloseTimeout is -1s", "Prefetch is 2001", "ManagementURL"} {
		require.ErrorContains(t, err, want)
	}
}

func noNetwork(string, string) (net.Conn, error) { return nil, errors.New("the test has no network") }

func TestMarshalerKeepsACustomUUIDHeader(t *testing.T) {
	t.Parallel()
	const header = "x-message-id"
	theirs, ours := stock.DefaultMarshaler{MessageUUIDHeaderKey: header}, Marshaler{MessageUUIDHeaderKey: header}
	for _, pair := range [][2]stock.Marshaler{{theirs, ours}, {ours, theirs}, {stock.DefaultMarshaler{}, ours}} {
		sent, err := pair[0].Marshal(message.NewMessage("id-1", nil))
		require.NoError(t, err)
		received, err := pair[1].Unmarshal(amqp.Delivery{DeliveryTag: 1, Headers: sent.Headers})
		require.NoError(t, err)
		require.Equal(t, "id-1", received.UUID)
		require.NotContains(t, received.Metadata, header)
	}
}

func TestNewQueueGetsASingleActiveConsumerUnlessItsConfigOptsOut(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		configured           amqp.Table
		isSingle, liftsLimit bool
	}{
		"default":      {isSingle: true, liftsLimit: true},
		"quorum":       {configured: amqp.Table{amqp.QueueTypeArg: amqp.QueueTypeQuorum}, isSingle: true, liftsLimit: true},
		"classic":      {configured: amqp.Table{amqp.QueueTypeArg: amqp.QueueTypeClassic}, isSingle: true},
		"dead letters": {configured: amqp.Table{"x-dead-letter-exchange": "dead"}, isSingle: true},
		"opted out":    {configured: amqp.Table{amqp.SingleActiveConsumerArg: false}, liftsLimit: true},
	} {
		candidates := singleQueue{config: stock.Config{Queue: stock.QueueConfig{Arguments: tt.configured}}}.candidates()
		require.Equal(t, tt.isSingle, candidates[0][amqp.SingleActiveConsumerArg], name)
		require.Equal(t, tt.liftsLimit, candidates[0][deliveryLimitArg] != nil, name)
		require.Len(t, candidates[len(candidates)-1], len(tt.configured), "%s: an existing queue must fit", name)
	}
}

// Quorum queues ignore a consumer's exclusive flag.
func TestExclusiveConsumerAsksForASingleActiveConsumerIfItsQueueMayBeAQuorumQueue(t *testing.T) {
	t.Parallel()
	for _, configured := range []amqp.Table{nil, {amqp.QueueTypeArg: amqp.QueueTypeQuorum}, {"x-dead-letter-exchange": "dead"}} {
		config := stock.Config{Queue: stock.QueueConfig{Arguments: configured}, Consume: stock.ConsumeConfig{Exclusive: true}}
		require.Contains(t, singleQueue{config: config}.candidates()[0], amqp.SingleActiveConsumerArg, configured)
	}
}
