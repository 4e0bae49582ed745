package amqp_test

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"time"

	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// groupsPoisonTopic is named as in the manual.
func (f *fixture) groupsPoisonTopic() string {
	topic := f.topic + ".group.poison"
	f.Cleanup(func() { rabbitmq.Drop(f, f.url, topic, 1, "group") })
	return topic
}

func (f *fixture) failedMessage() *message.Message {
	msg := newMessage("a", "1")
	msg.Metadata[envelope.PoisonedReason], msg.Metadata[envelope.PoisonedTopic] = "failed", f.topic
	return msg
}

func TestLeastPermissionsCoverThePoisonTopic(t *testing.T) {
	onBoth(t, func(f *fixture) {
		poison, config := f.groupsPoisonTopic(), f.config(oneShard, f.user(permissions{groupAndTopic, groupOnly, groupAndTopic}))
		require.NoError(f, f.subscriber(config).InitializePoisonTopic(poison))
		require.NoError(f, f.publisher(config).Publish(poison, f.failedMessage()))
		rabbitmq.Drop(f, f.url, poison, 1, "group")
		rabbitmq.Drop(f, f.url, f.topic, 1, "group")

		hashed := amqpshard.ConsistentHash(config.URLs[0], "group", 1)
		require.NoError(f, f.watermillSubscriber(hashed).InitializePoisonTopic(poison))
		require.NoError(f, f.watermillPublisher(hashed).Publish(poison, f.failedMessage()))
	})
}

func TestPoliciesOfThePoisonQueueAreReported(t *testing.T) {
	onBoth(t, func(f *fixture) {
		poison := *f
		poison.topic = f.groupsPoisonTopic()
		poison.applyPolicy(`{"message-ttl":60000,"expires":600000}`)
		subscriber := f.subscriber(f.config(oneShard, func(c *amqpshard.Config) { c.ManagementURL = f.managementURL() }))
		require.NoError(f, subscriber.SubscribeInitialize(poison.topic))
		r := brokers.ReadAhead(f, subscriber, f.topic, 1)
		r.AwaitWarning(fmt.Sprintf("%q: the policy setting message-ttl", poison.topic))
		r.AwaitWarning(fmt.Sprintf("%q: the policy setting expires", poison.topic))
	})
}

func TestPoisonQueueOfAWatermillConfigIsChecked(t *testing.T) {
	const sharing = "is bound to the same queue"
	for name, test := range map[string]struct {
		hasFixedName, isKnown bool
		atStart, afterFailure string
	}{
		"a queue for each topic":              {isKnown: true},
		"a fixed name":                        {isKnown: true, hasFixedName: true, atStart: sharing},
		"a fixed name and Watermill's set-up": {hasFixedName: true, afterFailure: sharing},
	} {
		t.Run(name, func(t *testing.T) {
			onBoth(t, func(f *fixture) {
				poison, config, log := f.groupsPoisonTopic(), f.watermillConfig(nil), logs.NewRecorder()
				if test.hasFixedName {
					config.Queue.GenerateName = stock.GenerateQueueNameConstant(f.plainQueue())
				}
				subscriber := brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, log))(f)
				initialize := subscriber.SubscribeInitialize
				if test.isKnown {
					initialize = subscriber.InitializePoisonTopic
				}
				require.NoError(f, initialize(poison))
				require.NoError(f, initialize(poison))
				messages := f.subscribe(subscriber)
				requireWarning := func(want string) {
					if want == "" {
						require.Empty(f, log.Errors())
						return
					}
					require.Len(f, log.Errors(), 1)
					require.ErrorContains(f, log.Errors()[0].Err, want)
				}
				requireWarning(test.atStart)
				if test.afterFailure != "" {
					require.NoError(f, f.watermillPublisher(config).Publish(poison, f.failedMessage()))
					f.receive(messages).Ack()
					requireWarning(test.afterFailure)
				}
			})
		})
	}
}

func TestMessageForOneReaderReachesNoOther(t *testing.T) {
	onBoth(t, func(f *fixture) {
		own := f.config(func(c *amqpshard.Config) { c.Group = "own" })
		f.Cleanup(func() { rabbitmq.Drop(f, f.url, f.topic, 2, "hashed") })
		hashed, single := amqpshard.ConsistentHash(f.url, "hashed", 2), f.watermillConfig(nil)
		single.Exchange.AutoDeleted = true
		readers := map[envelope.Origin]<-chan *message.Message{
			{Group: "own"}:          f.subscribe(f.subscriber(own)),
			{Group: "hashed"}:       f.subscribe(f.watermillSubscriber(hashed)),
			{Queue: f.plainQueue()}: f.subscribe(f.watermillSubscriber(single)),
		}
		for _, publisher := range []message.Publisher{f.publisher(own), f.watermillPublisher(hashed)} {
			send := func(target envelope.Origin) error {
				msg := newMessage("a", fmt.Sprint(target))
				msg.SetContext(envelope.OnlyFor(f.Context(), target))
				return publisher.Publish(f.topic, msg)
			}
			for _, gone := range []envelope.Origin{{Group: "gone"}, {Queue: f.topic}, {Group: strings.Repeat("x", 300)}} {
				require.ErrorIs(f, send(gone), amqpshard.ErrNoGroup)
			}
			for origin := range readers {
				require.NoError(f, send(origin))
			}
			for origin, messages := range readers {
				msg := brokers.Take(f, messages, 1)[0]
				require.Equal(f, fmt.Sprint(origin), string(msg.Payload))
				require.Equal(f, origin, envelope.OriginFrom(msg.Context()))
			}
		}
	})
}

// poisonSubscriber is a subscriber that middleware.NewFailureHandling lets create its poison topic.
type poisonSubscriber interface {
	message.Subscriber
	InitializePoisonTopic(topic string) error
}

// onEachPoisonLayout runs test with each layout of queues. The poison topic exists, and so does the queue of its only shard.
func onEachPoisonLayout(t *testing.T, test func(poison *fixture, subscriber poisonSubscriber, topic string, log *logs.Recorder)) {
	t.Helper()
	t.Parallel()
	watermills := func(f *fixture, config stock.Config, log *logs.Recorder) poisonSubscriber {
		f.Cleanup(func() { rabbitmq.Drop(f, f.url, f.topic, 1, "group") })
		return brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, log))(f)
	}
	for name, open := range map[string]func(*fixture, *logs.Recorder) poisonSubscriber{
		"shards": func(f *fixture, log *logs.Recorder) poisonSubscriber {
			return brokers.Open(amqpshard.NewSubscriber(f.config(oneShard), log))(f)
		},
		"consistent hash": func(f *fixture, log *logs.Recorder) poisonSubscriber {
			return watermills(f, amqpshard.ConsistentHash(f.url, "group", 1), log)
		},
		"one queue": func(f *fixture, log *logs.Recorder) poisonSubscriber {
			return watermills(f, f.watermillConfig(quorum()), log)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f, log := connect(t, services.Value(t, services.AMQP4)), logs.NewRecorder()
			poison := *f
			poison.topic = f.groupsPoisonTopic()
			subscriber := open(f, log)
			require.NoError(t, subscriber.InitializePoisonTopic(poison.topic))
			test(&poison, subscriber, f.topic, log)
		})
	}
}

func TestPoisonQueueThatExpiresIsReported(t *testing.T) {
	onEachPoisonLayout(t, func(poison *fixture, subscriber poisonSubscriber, topic string, log *logs.Recorder) {
		_, err := subscriber.Subscribe(poison.Context(), topic)
		require.NoError(poison, err)
		poison.applyPolicy(`{"expires":1000}`)
		poison.awaitLogged(log, "has been deleted")

		require.NoError(poison, subscriber.InitializePoisonTopic(poison.topic))
		require.Len(poison, log.Errors(), 1)
		require.ErrorContains(poison, log.Errors()[0].Err, poison.topic)
		require.ErrorContains(poison, log.Errors()[0].Err, "expires")
	})
}

// deleteUnreadQueue deletes the first queue of the fixture's topic.
func (f *fixture) deleteUnreadQueue() {
	f.Helper()
	f.with(func(ch *amqp.Channel) {
		_, err := ch.QueueDelete(f.plainQueue(), false, false, false)
		require.NoError(f, err)
	})
}

// The failure handling creates the poison topic again when a dead letter finds no queue.
func TestEachLossOfThePoisonQueueIsReportedBeforeItIsCreatedAgain(t *testing.T) {
	onEachPoisonLayout(t, func(poison *fixture, subscriber poisonSubscriber, _ string, log *logs.Recorder) {
		for losses := range 2 {
			require.NoError(poison, subscriber.InitializePoisonTopic(poison.topic))
			require.Len(poison, log.Errors(), losses)

			poison.deleteUnreadQueue()
			require.NoError(poison, subscriber.InitializePoisonTopic(poison.topic))
			require.Len(poison, log.Errors(), losses+1)
			require.ErrorContains(poison, log.Errors()[losses].Err, fmt.Sprintf("%q has been deleted", poison.plainQueue()))
		}
	})
}

func TestDeadLettersAreCountedAgainWhenAnotherInstanceHasRestoredThePoisonQueue(t *testing.T) {
	t.Parallel()
	f, log := connect(t, services.Value(t, services.AMQP4)), logs.NewRecorder()
	config, poison := f.config(oneShard), *f
	poison.topic = f.groupsPoisonTopic()
	subscriber := brokers.Open(amqpshard.NewSubscriber(config, log))(f)
	counter := prefetch.SubscriptionsOf(subscriber)
	require.NoError(f, subscriber.InitializePoisonTopic(poison.topic))
	counter.CountDeadLetters(poison.topic, log)
	poison.deleteUnreadQueue()
	f.subscribe(subscriber)
	f.awaitLogged(log, "has been deleted")

	poison.subscriber(config)
	require.NoError(f, f.publisher(config).Publish(poison.topic, f.failedMessage()))
	wait.Until(f, "a count of one dead letter", func() bool {
		found, isKnown := counter.DeadLetters(poison.topic)
		return isKnown && found.Count == 1
	})
	require.Len(f, log.Errors(), 1)
}

// The broker logs each request for a missing queue.
func TestDeletedPoisonQueueIsNotAskedForUnlessItsDeadLettersAreCounted(t *testing.T) {
	if !need.Long() {
		t.Skip("it waits for two more checks of the queue; set TEST_LONG=1")
	}
	t.Parallel()
	f, log := connect(t, services.Value(t, services.AMQP4)), logs.NewRecorder()
	network, through := f.through(f)
	poison := *f
	poison.topic = f.groupsPoisonTopic()
	subscriber := brokers.Open(amqpshard.NewSubscriber(f.config(oneShard, through), log))(f)
	require.NoError(f, subscriber.InitializePoisonTopic(poison.topic))
	poison.deleteUnreadQueue()
	f.subscribe(subscriber)
	f.awaitLogged(log, "has been deleted")

	asked := network.FreezeAt(func(data []byte) bool { return bytes.Contains(data, []byte(poison.plainQueue())) })
	require.Never(f, func() bool { return isClosed(asked) }, 35*time.Second, time.Second)
}
