package broker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

type kafka struct{ config kafkashard.Config }

func newKafka(e endpoint, c Config) (backend, error) {
	config := kafkashard.Config{
		Brokers: e.hosts, Shards: c.Shards, Key: c.Key,
		PublishTimeout: c.PublishTimeout, HandlerTimeout: c.HandlerTimeout, CloseTimeout: c.CloseTimeout,
	}
	if c.TLS != nil {
		config.Options = append(config.Options, kgo.DialTLSConfig(c.TLS))
	}
	name, err := e.mechanism(kafkaMechanisms...)
	if err != nil {
		return nil, err
	}
	if e.user != nil { // With "external" there is none: Kafka takes the identity from the TLS handshake.
		password, _ := e.user.Password()
		config.Options = append(config.Options, kgo.SASL(kafkaMechanism(name, e.user.Username(), password)))
	}
	if c.Kafka != nil {
		c.Kafka(&config)
	}
	return kafka{config: config}, nil
}

var kafkaMechanisms = []string{"plain", "scram-sha-256", "scram-sha-512", "external"}

func kafkaMechanism(name, user, password string) sasl.Mechanism {
	switch name {
	case "scram-sha-256":
		return scram.Auth{User: user, Pass: password}.AsSha256Mechanism()
	case "scram-sha-512":
		return scram.Auth{User: user, Pass: password}.AsSha512Mechanism()
	default:
		return plain.Auth{User: user, Pass: password}.AsMechanism()
	}
}

func (k kafka) newSubscriber(group string, logger watermill.LoggerAdapter) (shardSubscriber, error) {
	config := k.config
	config.Group = group
	return kafkashard.NewSubscriber(config, logger)
}

func (k kafka) newPublisher(logger watermill.LoggerAdapter) (shardPublisher, error) {
	publisher, err := kafkashard.NewPublisher(k.config, logger)
	if err != nil {
		return nil, err
	}
	metadata, err := newMetadataClient(append(slices.Clip(k.config.Options), kgo.SeedBrokers(k.config.Brokers...)))
	if err != nil {
		return nil, errors.Join(err, publisher.Close())
	}
	timeout := cmp.Or(k.config.PublishTimeout, defaultPublishTimeout)
	return &kafkaPublisher{shardPublisher: publisher, topics: franzTopics{metadata}, timeout: timeout}, nil
}

// newMetadataClient turns the panic of a hook that supports only one client, such as kprom's, into an error.
func newMetadataClient(options []kgo.Opt) (client *kgo.Client, err error) {
	defer func() {
		reason := recover()
		if reason != nil {
			err = invalid(fmt.Sprint("Config.Kafka: use only hooks that support several clients: ", reason))
		}
	}()
	return kgo.NewClient(options...)
}

// franzTopics is the [topicFinder] of this module's client.
type franzTopics struct{ client *kgo.Client }

func (f franzTopics) exists(ctx context.Context, topic string) (bool, error) {
	request := kmsg.NewPtrMetadataRequest()
	request.Topics = []kmsg.MetadataRequestTopic{{Topic: &topic}}
	response, err := request.RequestWith(ctx, f.client)
	if err != nil {
		return false, err
	}
	return len(response.Topics) == 1 && response.Topics[0].ErrorCode != kerr.UnknownTopicOrPartition.Code, nil
}

func (f franzTopics) close() { f.client.Close() }
