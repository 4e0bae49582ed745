// Package broker opens a publisher and a subscriber from a URL, so that the choice between RabbitMQ and Kafka is
// configuration:
//
//	config := broker.Config{Group: "stock", Key: ordering.FromMetadata("order_id")}
//	publisher, subscriber, err := broker.Open(os.Getenv("BROKER_URL"), config, logger)
//
// Every group receives every message of a topic, in order per key. The package accepts only the names and metadata
// that both brokers can carry. It links both clients; a service that needs one can use [amqpshard] or [kafkashard]
// directly. With Config.WatermillClients it builds on watermill-amqp and watermill-kafka. See docs/brokers.md.
package broker

import (
	"context"
	"errors"
	"fmt"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
)

// backend creates the clients of one kind of broker.
type backend interface {
	newPublisher(logger watermill.LoggerAdapter) (shardPublisher, error)
	newSubscriber(group string, logger watermill.LoggerAdapter) (shardSubscriber, error)
}

type shardPublisher interface {
	message.Publisher
	StampKey(topic string, msg *message.Message) error
}

type shardSubscriber interface {
	message.Subscriber
	message.SubscribeInitializer
	Ready(ctx context.Context) error
}

// Open connects to the broker at url and creates the topics in config.Topics. The URL has one of these forms:
//
//	amqp://user:password@host1:5672,host2:5672/vhost
//	amqps://user:password@host:5671/vhost?cacertfile=/etc/ca.pem
//	kafka://user:password@host1:9092,host2:9092?tls=true&auth_mechanism=scram-sha-512
//
// An invalid URL or config gives an error that matches ordering.ErrInvalidOption, before any connection is made. An
// unreachable broker or rejected credentials give an error too. Errors never contain the password. A nil logger logs
// nothing.
//
// Close both results when done. A Router closes those that its handlers use.
func Open(url string, config Config, logger watermill.LoggerAdapter) (*Publisher, *Subscriber, error) {
	if logger == nil {
		logger = watermill.NopLogger{}
	}
	backend, err := newBackend(url, config)
	if err != nil {
		return nil, nil, err
	}
	if err := declareTopics(backend, config.Topics, logger); err != nil {
		return nil, nil, err
	}
	publisher, err := backend.newPublisher(logger)
	if err != nil {
		return nil, nil, err
	}
	var subscriber shardSubscriber = publishOnly{}
	if config.Group != "" {
		subscriber, err = backend.newSubscriber(config.Group, logger)
		if err != nil {
			return nil, nil, errors.Join(err, publisher.Close())
		}
	}
	return &Publisher{shards: publisher}, &Subscriber{shards: subscriber}, nil
}

func newBackend(url string, config Config) (backend, error) {
	if err := config.validate(); err != nil {
		return nil, err
	}
	endpoint, err := parseURL(url)
	if err != nil {
		return nil, err
	}
	config.TLS, err = endpoint.tlsConfig(config.TLS)
	if err != nil {
		return nil, err
	}
	switch isKafka := endpoint.scheme == schemeKafka; {
	case isKafka && config.WatermillClients:
		return newWatermillKafka(endpoint, config)
	case isKafka:
		return newKafka(endpoint, config)
	case config.WatermillClients:
		return newWatermillAMQP(endpoint, config)
	default:
		return newRabbitMQ(endpoint, config)
	}
}

func declareTopics(backend backend, topics map[string][]string, logger watermill.LoggerAdapter) error {
	for topic, groups := range topics {
		for _, group := range groups {
			subscriber, err := backend.newSubscriber(group, logger)
			if err == nil {
				err = errors.Join(subscriber.SubscribeInitialize(topic), subscriber.Close())
			}
			if err != nil {
				return fmt.Errorf("broker: declare topic %q for group %q: %w", topic, group, err)
			}
		}
	}
	return nil
}
