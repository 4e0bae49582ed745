package requeue_test

import (
	"strings"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const shards = 2

var byEntity = ordering.FromMetadata("entity")

type client struct {
	name string
	open func(*site)
}

// clients reaches the constructors of the library's own clients, and those of ConsistentHash, through broker.Open.
func clients() []client {
	partitioning := kafka.NewWithPartitioningMarshaler(func(_ string, msg *message.Message) (string, error) {
		return msg.Metadata[ordering.PartitionKeyMetadata], nil
	})
	all := []client{
		{"kafka", func(s *site) { s.open("kafka://"+strings.Join(s.onKafka(), ","), ownClients) }},
		{"kafka WatermillClients", func(s *site) { s.open("kafka://"+strings.Join(s.onKafka(), ","), stockClients) }},
		{"kafka DefaultMarshaler", func(s *site) { s.openKafkaConfig(kafka.DefaultMarshaler{}) }},
		{"kafka partitioning marshaler", func(s *site) { s.openKafkaConfig(partitioning) }},
		{"kafka unchanged clients", func(s *site) {
			addresses := s.onKafka()
			s.publisher = brokers.Open(kafka.NewPublisher(kafkashard.PublisherConfig(addresses), nil))(s)
			subscriber := brokers.Open(kafka.NewSubscriber(kafkashard.SubscriberConfig(addresses, s.topic), nil))(s)
			s.subscriber = struct{ message.Subscriber }{subscriber} // The topics exist, so it needs no SubscribeInitialize.
		}},
	}
	servers := []services.Name{services.AMQP4}
	if need.Long() {
		servers = append(servers, services.AMQP)
	}
	for _, server := range servers {
		name := string(server)
		all = append(all,
			client{name, func(s *site) { s.open(s.onRabbitMQ(server), ownClients) }},
			client{name + " WatermillClients", func(s *site) { s.open(s.onRabbitMQ(server), stockClients) }},
			client{name + " Marshaler", func(s *site) { s.openAMQPConfig(s.amqpConfig(server, amqpshard.Marshaler{})) }},
			client{name + " DefaultMarshaler", func(s *site) { s.openAMQPConfig(s.amqpConfig(server, stock.DefaultMarshaler{})) }},
			client{name + " unchanged clients", func(s *site) {
				config := s.amqpConfig(server, amqpshard.Marshaler{})
				s.publisher = brokers.Open(stock.NewPublisher(config, watermill.NopLogger{}))(s)
				s.subscriber = brokers.Open(stock.NewSubscriber(config, watermill.NopLogger{}))(s)
			}},
		)
	}
	return all
}

// The values of broker.Config.WatermillClients.
const ownClients, stockClients = false, true

func (s *site) open(url string, watermillClients bool) {
	config := broker.Config{Group: s.topic, Shards: shards, Key: byEntity, WatermillClients: watermillClients}
	publisher, subscriber, err := broker.Open(url, config, nil)
	s.publisher, s.subscriber = brokers.Open(publisher, err)(s), brokers.Open(subscriber, err)(s)
}

func (s *site) openKafkaConfig(marshaler kafka.MarshalerUnmarshaler) {
	addresses := s.onKafka()
	publishing, subscribing := kafkashard.PublisherConfig(addresses), kafkashard.SubscriberConfig(addresses, s.topic)
	publishing.Marshaler, subscribing.Unmarshaler = marshaler, marshaler
	s.publisher = brokers.Open(kafkashard.NewWatermillPublisher(publishing, byEntity, nil))(s)
	s.subscriber = brokers.Open(kafkashard.NewWatermillSubscriber(subscribing, kafkashard.WatermillOptions{}, nil))(s)
}

// amqpConfig names each queue like a first shard, which rabbitmq.Drop deletes.
func (s *site) amqpConfig(server services.Name, marshaler stock.Marshaler) stock.Config {
	config := stock.NewDurablePubSubConfig(s.onRabbitMQ(server), func(topic string) string { return topic + "." + s.topic + ".000" })
	config.Publish.ConfirmDelivery, config.Marshaler = true, marshaler
	return config
}

func (s *site) openAMQPConfig(config stock.Config) {
	s.publisher = brokers.Open(amqpshard.NewWatermillPublisher(config, byEntity, nil))(s)
	s.subscriber = brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, nil))(s)
}

// onKafka creates the topics and their producer, and returns the brokers.
func (s *site) onKafka() []string {
	addresses := strings.Split(services.Value(s, services.Kafka), ",")
	admin := brokers.Open(sarama.NewClusterAdmin(addresses, sarama.NewConfig()))(s)
	for _, topic := range s.topics() {
		require.NoError(s, admin.CreateTopic(topic, &sarama.TopicDetail{
			NumPartitions: shards, ReplicationFactor: 1, ConfigEntries: map[string]*string{"retention.ms": new("-1")},
		}, false))
		s.Cleanup(func() { assert.NoError(s, admin.DeleteTopic(topic)) })
		brokers.AwaitLeaders(s, addresses, topic)
	}
	producer := testdb.Must(kgo.NewClient(kgo.SeedBrokers(addresses...)))(s)
	s.Cleanup(producer.Close)
	s.produce = func(random dice, n string) {
		require.NoError(s, producer.ProduceSync(s.Context(), random.record(s.topic, n)).FirstErr())
	}
	return addresses
}

// onRabbitMQ creates the producer, and returns the URL.
func (s *site) onRabbitMQ(server services.Name) string {
	url := services.Value(s, server)
	for _, topic := range s.topics() {
		s.Cleanup(func() { rabbitmq.Drop(s, url, topic, shards, s.topic) })
	}
	ch := testdb.Must(brokers.Open(amqp.Dial(url))(s).Channel())(s)
	s.produce = func(random dice, n string) {
		require.NoError(s, ch.Publish(s.topic, random.text(), false, false, random.publishing(n)))
	}
	return url
}
