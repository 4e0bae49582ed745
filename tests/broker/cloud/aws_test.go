package cloud_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-aws/sns"
	"github.com/ThreeDotsLabs/watermill-aws/sqs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/aws/aws-sdk-go-v2/aws"
	awssqs "github.com/aws/aws-sdk-go-v2/service/sqs"
	"github.com/aws/aws-sdk-go-v2/service/sqs/types"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/contract"
)

const (
	region  = "us-east-1"
	account = "123456789012" // moto's

	visibilityTimeout = "1"         // in seconds
	lease             = time.Second // the same, for the contract, whose slow handler and outage last longer
	maxAttributes     = 10
)

// motoConfig has dummy credentials, and a dialer that reaches nothing but moto on this machine.
func motoConfig(t *testing.T) aws.Config {
	t.Helper()
	endpoint := testdb.Must(url.Parse(testdb.Server(t, "TEST_MOTO_URL")))(t)
	require.True(t, net.ParseIP(endpoint.Hostname()).IsLoopback(), "TEST_MOTO_URL must have a loopback address")
	dial := func(ctx context.Context, network, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, network, endpoint.Host)
	}
	return aws.Config{
		Region: region, BaseEndpoint: new(endpoint.String()),
		HTTPClient: &http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}},
		Credentials: aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) {
			return aws.Credentials{AccessKeyID: "test", SecretAccessKey: "test"}, nil
		}),
	}
}

// sqsQueues is a set-up of watermill-aws's package sqs.
type sqsQueues struct{ fifo bool }

func (q sqsQueues) name(topic string) string {
	if q.fifo {
		return topic + ".fifo"
	}
	return topic
}

func (q sqsQueues) subscriberConfig(t *testing.T) sqs.SubscriberConfig {
	return sqs.SubscriberConfig{
		AWSConfig:             motoConfig(t),
		QueueConfigAttributes: sqs.QueueConfigAttributes{VisibilityTimeout: visibilityTimeout},
		QueueUrlResolver: sqs.NewGetQueueUrlByNameUrlResolver(sqs.GetQueueUrlByNameUrlResolverConfig{
			GenerateGetQueueUrlInput: func(ctx context.Context, topic string) (*awssqs.GetQueueUrlInput, error) {
				return sqs.GenerateGetQueueUrlInputDefault(ctx, q.name(topic))
			},
		}),
		GenerateReceiveMessageInput: func(ctx context.Context, queue sqs.QueueURL) (*awssqs.ReceiveMessageInput, error) {
			input, err := sqs.GenerateReceiveMessageInputDefault(ctx, queue)
			input.WaitTimeSeconds = 1 // moto goes on polling for a client that has gone.
			return input, err
		},
	}
}

func (q sqsQueues) open(t *testing.T, topics ...string) contract.PubSub {
	subscribing := q.subscriberConfig(t)
	publishing := sqs.PublisherConfig{AWSConfig: subscribing.AWSConfig, QueueUrlResolver: subscribing.QueueUrlResolver}
	attributes := map[string]string{"VisibilityTimeout": visibilityTimeout}
	if q.fifo {
		attributes["FifoQueue"], publishing.GenerateSendMessageInput = "true", groupByEntity
	}
	admin := awssqs.NewFromConfig(subscribing.AWSConfig)
	for _, topic := range topics {
		input := &awssqs.CreateQueueInput{QueueName: new(q.name(topic)), Attributes: attributes}
		testdb.Must(admin.CreateQueue(t.Context(), input))(t)
	}
	return contract.PubSub{
		Publisher:  func() (message.Publisher, error) { return sqs.NewPublisher(publishing, watermill.NopLogger{}) },
		Subscriber: func() (message.Subscriber, error) { return sqs.NewSubscriber(subscribing, nil) },
	}
}

func groupByEntity(ctx context.Context, queue sqs.QueueURL, msg *types.Message) (*awssqs.SendMessageInput, error) {
	input, err := sqs.GenerateSendMessageInputDefault(ctx, queue, msg)
	input.MessageGroupId = msg.MessageAttributes["entity"].StringValue
	input.MessageDeduplicationId = msg.MessageAttributes[sqs.UUIDAttribute].StringValue
	return input, err
}

func snsTopics(t *testing.T, topics ...string) contract.PubSub {
	queues := sqsQueues{}.subscriberConfig(t)
	resolver := testdb.Must(sns.NewGenerateArnTopicResolver(account, region))(t)
	publishing := sns.PublisherConfig{AWSConfig: queues.AWSConfig, TopicResolver: resolver}
	admin := testdb.Must(sns.NewPublisher(publishing, watermill.NopLogger{}))(t)
	for _, topic := range topics {
		testdb.Must(admin.CreateTopic(t.Context(), topic))(t)
	}
	return contract.PubSub{
		Publisher: func() (message.Publisher, error) { return sns.NewPublisher(publishing, watermill.NopLogger{}) },
		Subscriber: func() (message.Subscriber, error) {
			return sns.NewSubscriber(sns.SubscriberConfig{
				AWSConfig: queues.AWSConfig, TopicResolver: resolver,
				GenerateSqsQueueName: sns.GenerateSqsQueueNameEqualToTopicName,
			}, queues, nil)
		},
	}
}

func withFields(msg *message.Message, total int) *message.Message {
	for i := 0; len(msg.Metadata) < total; i++ {
		msg.Metadata.Set(fmt.Sprint("field_", i), "value")
	}
	return msg
}

func TestOutputsFitIntoMessageAttributes(t *testing.T) {
	t.Parallel()
	for name, open := range map[string]contract.Opener{"sqs": sqsQueues{}.open, "sns": snsTopics} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := contract.Start(t, contract.Row{Open: open})
			subscriber, publisher := testdb.Must(s.Clients.Subscriber())(t), testdb.Must(s.Clients.Publisher())(t)
			contract.CloseAtEnd(t, subscriber)
			published := testdb.Must(subscriber.Subscribe(t.Context(), s.Out))(t)
			outbox := deduplicator.NewOutbox(s.Store, publisher)
			routers.Run(t, s.Router(t, outbox.Plugin))

			store := func(input, output *message.Message) ([]*message.Message, error) {
				return nil, outbox.Publish(input.Context(), middleware.Tx(input.Context()), s.Out, output)
			}
			for entity, handler := range map[string]message.HandlerFunc{
				"stored copy": func(msg *message.Message) ([]*message.Message, error) { return store(msg, msg.Copy()) },
				"direct copy": func(msg *message.Message) ([]*message.Message, error) {
					return nil, publisher.Publish(s.Out, msg.Copy())
				},
				"empty value": func(*message.Message) ([]*message.Message, error) {
					output := app.Event("empty value", 1)
					output.Metadata.Set("correlation_id", "")
					return []*message.Message{output}, nil
				},
				"returned with nine fields": func(*message.Message) ([]*message.Message, error) {
					return []*message.Message{withFields(app.Event("returned with nine fields", 1), 9)}, nil
				},
				"stored with nine fields": func(msg *message.Message) ([]*message.Message, error) {
					return store(msg, withFields(app.Event("stored with nine fields", 1), 9))
				},
			} {
				t.Run(entity, func(t *testing.T) {
					s.On(entity, 1, handler)
					s.Publish(t, entity, 1)
					output := receive(t, published, entity)
					require.Less(t, len(output.Metadata), maxAttributes, "the UUID is an attribute too")
					if strings.HasSuffix(entity, "nine fields") {
						require.Equal(t, withFields(app.Event(entity, 1), 9).Metadata, output.Metadata)
					}
				})
			}
			require.NotContains(t, s.Log(), "attributes")

			s.On("oversized", 1, func(*message.Message) ([]*message.Message, error) {
				return []*message.Message{withFields(app.Event("oversized", 1), 10)}, nil
			})
			s.Publish(t, "oversized", 1)
			testdb.Await(t, s.DB, 1, "SELECT COUNT(*) FROM held_messages WHERE error LIKE '%more than 10 message attributes%'")
		})
	}
}

// receive returns the next message of an entity, and skips redeliveries of others.
func receive(t *testing.T, messages <-chan *message.Message, entity string) *message.Message {
	t.Helper()
	for timeout := time.After(30 * time.Second); ; {
		select {
		case msg := <-messages:
			msg.Ack()
			if msg.Metadata.Get("entity") == entity {
				return msg
			}
		case <-timeout:
			t.Fatal("the output is not published")
		}
	}
}

func TestAckDeadlineOnSQSIsReported(t *testing.T) {
	t.Parallel()
	for _, open := range []contract.Opener{sqsQueues{}.open, snsTopics} {
		s := contract.Start(t, contract.Row{Open: open, Options: []middleware.PluginOption{middleware.AckDeadline(time.Minute)}})
		require.Contains(t, s.Log(), "remove middleware.AckDeadline")
	}
}

func TestOutageSendsNothingToTheDeadLetterQueue(t *testing.T) {
	t.Parallel()
	withRedrive := func(t *testing.T, topics ...string) contract.PubSub {
		clients := sqsQueues{}.open(t, topics...)
		admin := awssqs.NewFromConfig(motoConfig(t))
		queue := testdb.Must(admin.GetQueueUrl(t.Context(), &awssqs.GetQueueUrlInput{QueueName: &topics[0]}))(t)
		policy := fmt.Sprintf(`{"deadLetterTargetArn": "arn:aws:sqs:%s:%s:%s", "maxReceiveCount": 2}`, region, account, topics[1])
		testdb.Must(admin.SetQueueAttributes(t.Context(), &awssqs.SetQueueAttributesInput{
			QueueUrl: queue.QueueUrl, Attributes: map[string]string{"RedrivePolicy": policy},
		}))(t)
		return clients
	}
	// The outage lasts for five visibility timeouts, and every message must still have its effect.
	contract.Start(t, contract.Row{Open: withRedrive, Deadline: 5 * time.Second}).TestOutage(t)
}
