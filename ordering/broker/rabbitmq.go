package broker

import (
	"errors"
	"fmt"
	"math"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
)

type rabbitMQ struct {
	rabbitMQTopics
	config amqpshard.Config
}

func newRabbitMQ(e endpoint, c Config) (backend, error) {
	config, err := rabbitMQConfig(e, c)
	if err != nil {
		return nil, err
	}
	if c.RabbitMQ != nil {
		c.RabbitMQ(&config)
	}
	return rabbitMQ{rabbitMQTopics: newRabbitMQTopics(c), config: config}, nil
}

func rabbitMQConfig(e endpoint, c Config) (amqpshard.Config, error) {
	config := amqpshard.Config{
		Shards: roundUpToPowerOfTwo(c.Shards), Key: c.Key, Connection: amqp.Config{TLSClientConfig: c.TLS},
		PublishTimeout: c.PublishTimeout, HandlerTimeout: c.HandlerTimeout, CloseTimeout: c.CloseTimeout,
	}
	mechanism, err := e.mechanism("plain", "external")
	if err != nil {
		return amqpshard.Config{}, err
	}
	if mechanism == "external" {
		config.Connection.SASL = []amqp.Authentication{&amqp.ExternalAuth{}}
	}
	tuning := url.Values{}
	for _, name := range amqpTuningParams {
		if !e.params.Has(name) {
			continue
		}
		value, err := e.tuning(name)
		switch {
		case err != nil:
			return amqpshard.Config{}, err
		case name == paramFrameMax:
			// amqp091-go does not read frame_max from a URL.
			config.Connection.FrameSize = value
		default:
			tuning[name] = e.params[name]
		}
	}
	for _, host := range e.hosts {
		node := url.URL{Scheme: e.scheme, User: e.user, Host: host, Path: "/" + e.vhost, RawQuery: tuning.Encode()}
		config.URLs = append(config.URLs, node.String())
	}
	return config, nil
}

// minFrameMax is the protocol's minimum. A broker may demand more.
const minFrameMax = 4096

// tuning returns the value of one of the amqpTuningParams.
func (e endpoint) tuning(name string) (int, error) {
	value, err := strconv.ParseUint(e.params.Get(name), 10, 31)
	isValid, remedy := value <= math.MaxUint16, "use a number from 0 to 65535"
	switch name {
	case paramConnectionTimeout:
		isValid, remedy = value > 0, "use a positive number of milliseconds"
	case paramFrameMax:
		isValid, remedy = value == 0 || value >= minFrameMax, "use at least 4096 bytes, or 0 for the default"
	}
	if err != nil || !isValid {
		return 0, e.invalidParam(name, remedy)
	}
	return int(value), nil
}

// roundUpToPowerOfTwo returns 0 for 0, which stands for the default number of shards.
func roundUpToPowerOfTwo(n int) int {
	power := min(n, 1)
	for power < n {
		power *= 2
	}
	return power
}

// queueGroup returns a consumer group's name as it appears in queue names. Dots become colons, because a dot separates
// topic and group there. No valid group has a colon, so two groups never collide.
func queueGroup(group string) string { return strings.ReplaceAll(group, ".", ":") }

func (r rabbitMQ) newSubscriber(group string, logger watermill.LoggerAdapter) (shardSubscriber, error) {
	config := r.config
	config.Group = queueGroup(group)
	return amqpshard.NewSubscriber(config, logger)
}

func (r rabbitMQ) newPublisher(logger watermill.LoggerAdapter) (shardPublisher, error) {
	publisher, err := amqpshard.NewPublisher(r.config, logger)
	if err != nil {
		return nil, err
	}
	return rabbitMQPublisher{shardPublisher: publisher, topics: r.rabbitMQTopics}, nil
}

// rabbitMQTopics records which topics Config.Topics lists without any group. Both RabbitMQ backends embed it.
type rabbitMQTopics struct{ needsNoReader map[string]bool }

func newRabbitMQTopics(c Config) rabbitMQTopics {
	topics := rabbitMQTopics{needsNoReader: map[string]bool{}}
	for topic, groups := range c.Topics {
		topics.needsNoReader[topic] = len(groups) == 0
	}
	return topics
}

func (rabbitMQTopics) groupsToDeclare(readers []string) []string { return readers }

type rabbitMQPublisher struct {
	shardPublisher
	topics rabbitMQTopics
}

func (p rabbitMQPublisher) Publish(topic string, messages ...*message.Message) error {
	err := p.shardPublisher.Publish(topic, messages...)
	failed, ok := errors.AsType[*ordering.PublishError](err)
	if !ok || !errors.Is(failed.Err, amqpshard.ErrNoGroup) {
		return err
	}
	switch {
	case hasCode(failed.Err, amqp.PreconditionFailed):
		// The existing exchange may have readers, so the messages must not be discarded as they are in the next case.
		failed.Err = fmt.Errorf("an exchange of another type has this name; choose another topic: %w", ErrUnknownTopic)
	case p.topics.needsNoReader[topic] && mayDiscard(messages, failed):
		return nil
	default:
		failed.Err = ErrUnknownTopic
	}
	return err
}

// mayDiscard reports whether a Publish that found no consumer group may report success. That requires that no message
// is a dead letter, and that none was stored. The error gives only the first message's cause. A group may have
// subscribed since, and once it has one of the messages it must get the later ones too.
func mayDiscard(messages []*message.Message, failed *ordering.PublishError) bool {
	notStored := len(failed.Refused) + len(failed.Unsent)
	if slices.Contains(failed.Unknown, messages[0].UUID) {
		notStored++
	}
	isDeadLetter := func(msg *message.Message) bool { return envelope.IsDeadLetter(msg.Metadata) }
	return notStored == len(messages) && !slices.ContainsFunc(messages, isDeadLetter)
}
