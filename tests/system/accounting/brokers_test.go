package accounting_test

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// broker is an empty broker, which the test inspects without this library.
type broker struct {
	url, proxiedURL string
	proxy           *proxy.Proxy
	keepsHistory    bool // A message stays in its topic after it has been read.

	// poisoned returns the payloads that the poison topics store, and leaves them there. It creates nothing.
	poisoned func() [][]byte

	// setPolicy applies a definition to all queues of a RabbitMQ.
	setPolicy func(definition string)
}

// newRabbitMQ creates a virtual host.
func newRabbitMQ(t *testing.T, server services.Name, topic, existingQueue string) broker {
	address := must(url.Parse(services.Value(t, server)))(t)
	api := need.Variable(t, "TEST_"+strings.ToUpper(string(server))+"_MANAGEMENT_URL") + "/api/"
	call := func(method, path, body string) []byte {
		request := must(http.NewRequestWithContext(context.WithoutCancel(t.Context()), method, api+path, strings.NewReader(body)))(t)
		response := must(http.DefaultClient.Do(request))(t)
		defer func() { _ = response.Body.Close() }()
		require.Less(t, response.StatusCode, http.StatusMultipleChoices, "%s %s", method, path)
		return must(io.ReadAll(response.Body))(t)
	}
	call(http.MethodPut, "vhosts/"+topic, "")
	t.Cleanup(func() { call(http.MethodDelete, "vhosts/"+topic, "") })

	address.Path = "/" + topic
	b := broker{url: address.String(), proxy: proxy.New(t, address.Host)}
	address.Host = b.proxy.Address
	b.proxiedURL = address.String()
	conn := must(amqp.Dial(b.url))(t)
	t.Cleanup(func() { _ = conn.Close() })
	channel := must(conn.Channel())(t)
	if existingQueue != "" {
		queue, arguments := topic+"_stock", amqp.Table{amqp.QueueTypeArg: existingQueue}
		if existingQueue == amqp.QueueTypeClassic {
			arguments = nil
		}
		require.NoError(t, channel.ExchangeDeclare(topic, amqp.ExchangeFanout, true, false, false, false, nil))
		must(channel.QueueDeclare(queue, true, false, false, false, arguments))(t)
		require.NoError(t, channel.QueueBind(queue, "", topic, false, nil))
	}
	b.setPolicy = func(definition string) {
		call(http.MethodPut, "policies/"+topic+"/all", `{"pattern": "", "apply-to": "queues", "definition": `+definition+"}")
	}
	b.poisoned = func() (payloads [][]byte) {
		var queues []struct{ Name string }
		require.NoError(t, json.Unmarshal(call(http.MethodGet, "queues/"+topic+"?disable_stats=true", ""), &queues))
		for _, queue := range queues {
			if strings.Contains(queue.Name, ".poison") {
				payloads = append(payloads, peek(t, conn, queue.Name)...)
			}
		}
		return payloads
	}
	return b
}

// peek consumes without acking, because a quorum queue with a single active consumer refuses basic.get.
func peek(t *testing.T, conn *amqp.Connection, queue string) (payloads [][]byte) {
	channel := must(conn.Channel())(t)
	defer func() { _ = channel.Close() }()
	count := must(channel.QueueDeclarePassive(queue, true, false, false, false, nil))(t).Messages
	if count == 0 {
		return nil
	}
	deliveries := must(channel.Consume(queue, "", false, false, false, false, nil))(t)
	for range count {
		payloads = append(payloads, receive(t, deliveries).Body)
	}
	return payloads
}

func newKafka(t *testing.T, topic string) broker {
	address := services.Value(t, services.Kafka)
	config := sarama.NewConfig()
	config.Metadata.AllowAutoTopicCreation = false
	config.Consumer.MaxWaitTime = 100 * time.Millisecond
	client := must(sarama.NewClient([]string{address}, config))(t)
	t.Cleanup(func() {
		admin := must(sarama.NewClusterAdminFromClient(client))(t)
		for _, suffix := range []string{"", poisonSuffix, ".invoices", ".metrics"} {
			_ = admin.DeleteTopic(topic + suffix) // Not every set-up has each.
		}
		_ = admin.Close()
	})
	through := proxy.NewKafka(t, address)
	return broker{
		url: "kafka://" + address, proxiedURL: "kafka://" + through.Address, proxy: through, keepsHistory: true,
		poisoned: func() [][]byte {
			return readTopic(t, client, topic+poisonSuffix)
		},
	}
}

func readTopic(t *testing.T, client sarama.Client, topic string) (payloads [][]byte) {
	partitions, err := client.Partitions(topic)
	if errors.Is(err, sarama.ErrUnknownTopicOrPartition) {
		return nil
	}
	require.NoError(t, err)
	consumer := must(sarama.NewConsumerFromClient(client))(t)
	defer func() { _ = consumer.Close() }()
	for _, partition := range partitions {
		count := must(client.GetOffset(topic, partition, sarama.OffsetNewest))(t)
		if count == 0 {
			continue
		}
		records := must(consumer.ConsumePartition(topic, partition, sarama.OffsetOldest))(t)
		for range count {
			payloads = append(payloads, receive(t, records.Messages()).Value)
		}
		require.NoError(t, records.Close())
	}
	return payloads
}

func receive[M any](t *testing.T, messages <-chan M) (msg M) {
	select {
	case msg = <-messages:
	case <-time.After(patience):
		t.Fatal("no message arrives")
	}
	return msg
}
