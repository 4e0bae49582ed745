package amqp_test

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// onLavinMQ returns a fixture whose URL leads to RabbitMQ through a proxy. That gives the broker the name of LavinMQ, and
// words its refusals as LavinMQ 2.9.1 does. It does not imitate LavinMQ's routing.
func onLavinMQ(t *testing.T) *fixture {
	t.Helper()
	t.Parallel()
	f := connect(t, services.Value(t, services.AMQP4))
	address, err := url.Parse(f.url)
	require.NoError(t, err)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	upstream := address.Host
	address.Host = listener.Addr().String()
	f.url = address.String()

	var running sync.WaitGroup
	t.Cleanup(func() { _ = listener.Close(); running.Wait() })
	running.Go(func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			server, err := net.Dial("tcp", upstream)
			if err != nil {
				_ = client.Close()
				continue
			}
			running.Go(func() { _, _ = io.Copy(server, client); _ = server.Close() })
			running.Go(func() { copyAsLavinMQ(client, server); _ = client.Close() })
		}
	})
	return f
}

// copyAsLavinMQ copies frames until a side closes. A frame has a type, a channel, a size, a payload and an end byte.
func copyAsLavinMQ(client io.Writer, server io.Reader) {
	const sizeOffset, headerSize, methodFrame = 3, 7, 1
	for {
		header := make([]byte, headerSize)
		if _, err := io.ReadFull(server, header); err != nil {
			return
		}
		rest := make([]byte, binary.BigEndian.Uint32(header[sizeOffset:])+1)
		if _, err := io.ReadFull(server, rest); err != nil {
			return
		}
		if header[0] == methodFrame {
			rest = methodOfLavinMQ(rest)
		}
		header = binary.BigEndian.AppendUint32(header[:sizeOffset], uint32(len(rest)-1))
		if _, err := client.Write(append(header, rest...)); err != nil {
			return
		}
	}
}

var (
	noSuchQueue  = regexp.MustCompile(`^NOT_FOUND - no queue ('[^']*').*`)
	inequivalent = regexp.MustCompile(`^PRECONDITION_FAILED - inequivalent arg '[^']*' for (\w+ '[^']*').*`)
)

func methodOfLavinMQ(method []byte) []byte {
	const connectionStart, channelClose = 10<<16 | 10, 20<<16 | 40
	const offset = 6 // of the server's properties, and of a refusal's reason; each begins with its size
	switch binary.BigEndian.Uint32(method) {
	case connectionStart:
		product := func(name string) []byte { return fmt.Appendf(nil, "productS\x00\x00\x00%c%s", len(name), name) }
		method = bytes.Replace(method, product("RabbitMQ"), product("LavinMQ"), 1)
		binary.BigEndian.PutUint32(method[offset:], binary.BigEndian.Uint32(method[offset:])-1)
	case channelClose:
		end := offset + 1 + int(method[offset])
		reason := noSuchQueue.ReplaceAll(method[offset+1:end], []byte("NOT_FOUND - Queue $1 doesn't exists"))
		reason = inequivalent.ReplaceAll(reason, []byte("PRECONDITION_FAILED - Existing $1 declared with other arguments"))
		return slices.Concat(method[:offset], []byte{byte(len(reason))}, reason, method[end:])
	}
	return method
}

func TestLavinMQsRoutingIsReportedWhereItLosesMessages(t *testing.T) {
	f := onLavinMQ(t)
	for _, url := range []string{f.url, services.Value(t, services.AMQP4)} {
		log := logs.NewRecorder()
		f.subscribe(brokers.Open(amqpshard.NewSubscriber(f.config(func(c *amqpshard.Config) { c.URLs = []string{url} }), log))(f))
		require.Equal(t, url == f.url, strings.Contains(errorsOf(log), "LavinMQ"), errorsOf(log))
	}

	own, log := *f, logs.NewRecorder() // A queue of watermill-amqp needs no alternate exchange.
	own.topic += ".own"
	own.subscribe(brokers.Open(amqpshard.NewWatermillSubscriber(own.watermillConfig(nil), amqpshard.WatermillOptions{}, log))(f))
	require.Empty(t, log.Errors())
}

func TestProducersOwnExchangeOnLavinMQIsUsedIfItIsAFanout(t *testing.T) {
	for name, open := range map[string]func(*fixture) initializingSubscriber{
		"shards": func(f *fixture) initializingSubscriber {
			return brokers.Open(amqpshard.NewSubscriber(f.config(), nil))(f)
		},
		"consistent hash": func(f *fixture) initializingSubscriber {
			return brokers.Open(amqpshard.NewWatermillSubscriber(f.hashing("group"), amqpshard.WatermillOptions{}, nil))(f)
		},
	} {
		for _, kind := range []string{amqp.ExchangeFanout, amqp.ExchangeDirect} {
			t.Run(name+"/"+kind, func(t *testing.T) {
				f := onLavinMQ(t)
				f.with(func(ch *amqp.Channel) {
					require.NoError(t, ch.ExchangeDeclare(f.topic, kind, true, false, false, false, nil))
				})
				subscriber := open(f)
				if kind != amqp.ExchangeFanout {
					require.ErrorContains(t, subscriber.SubscribeInitialize(f.topic), "other settings")
					return
				}
				messages := f.subscribe(subscriber)
				f.foreign(amqp.Publishing{Headers: amqp.Table{"entity": "a"}, Body: []byte("1")})
				f.ackPayloads(messages, "1")
			})
		}
	}
}

func TestExistingQueueOnLavinMQIsRead(t *testing.T) {
	f := onLavinMQ(t)
	messages := f.subscribe(f.watermillSubscriber(f.declareWithWatermill(f.watermillConfig(nil))))
	f.foreign(amqp.Publishing{Body: []byte("1")})
	f.ackPayloads(messages, "1")
}

func TestDeletedPoisonQueueOnLavinMQIsReported(t *testing.T) {
	f, log := onLavinMQ(t), logs.NewRecorder()
	subscriber := brokers.Open(amqpshard.NewSubscriber(f.config(oneShard), log))(f)
	require.NoError(t, subscriber.InitializePoisonTopic(f.topic))
	f.deleteUnreadQueue()
	require.NoError(t, subscriber.InitializePoisonTopic(f.topic))
	require.Contains(t, errorsOf(log), "has been deleted")
}
