package brokers

import (
	"context"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

// quiet is how long it watches that something does not happen.
const quiet = 300 * time.Millisecond

// Contract tests what all brokers of this module promise and Watermill's own suite does not
// know of. The constructors configure Key as ordering.FromMetadata("entity"), and close what
// they return when t ends. A subscriber reaches its broker through the proxy.
func Contract(t *testing.T,
	newPublisher func(t testing.TB) message.Publisher,
	newSubscriber func(t testing.TB, topic, group string) (message.Subscriber, *proxy.Proxy),
) {
	for name, test := range map[string]func(*contract){
		"each group gets the events of an entity in order": (*contract).order,
		"a message without an entity is refused":           (*contract).refusals,
		"an instance that closes ends its handlers first":  (*contract).closes,
		"a reader that keeps the order reads ahead":        (*contract).readsAhead,
		"later messages pass one that hangs":               (*contract).passesHung,
		"a reader that stands aside gives its shards away": (*contract).standsAside,
		"an instance says what it needs to be ready":       (*contract).ready,
		"a poison queue gives no message a publish time":   (*contract).poisonedTime,
		"a poison queue takes a message without an entity": (*contract).poisonedWithoutEntity,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := &contract{T: t, topic: "contract." + watermill.NewShortUUID(), open: newSubscriber}
			c.publisher = newPublisher(t)
			test(c)
		})
	}
}

type contract struct {
	*testing.T
	topic     string
	publisher message.Publisher
	open      func(t testing.TB, topic, group string) (message.Subscriber, *proxy.Proxy)
}

// Messages that are nacked come again before the next ones of their entity.
func (c *contract) order() {
	const entities, events = 10, 10
	first, second := c.initialize("first"), c.initialize("second")
	for n := range events {
		batch := make([]*message.Message, entities)
		for entity := range batch {
			batch[entity] = event(strconv.Itoa(entity), n)
		}
		require.NoError(c, c.publisher.Publish(c.topic, batch...))
	}
	for _, subscriber := range []message.Subscriber{first, second} {
		messages := c.subscribe(c.Context(), subscriber)
		next := map[string]int{}
		for handled, deliveries := 0, 1; handled < entities*events; deliveries++ {
			msg := Receive(c, messages)
			entity := msg.Metadata.Get(ordering.PartitionKeyMetadata)
			require.Equal(c, strconv.Itoa(next[entity]), string(msg.Payload), "entity %s", entity)
			if deliveries%7 == 0 {
				require.True(c, msg.Nack())
				continue
			}
			require.True(c, msg.Ack())
			next[entity]++
			handled++
		}
	}
}

func (c *contract) refusals() {
	subscriber := c.initialize("group")
	bad := event("", 0)
	err := c.publisher.Publish(c.topic, event("a", 0), bad)
	require.ErrorIs(c, err, ordering.ErrInvalidKey)
	require.ErrorContains(c, err, bad.UUID)
	require.ErrorContains(c, err, c.topic)
	require.NoError(c, c.publisher.Publish(c.topic, event("a", 1)))
	messages := c.subscribe(c.Context(), subscriber)
	c.take(messages, 1) // nothing was sent with the bad one

	_, err = subscriber.Subscribe(c.Context(), c.topic)
	require.ErrorIs(c, err, ordering.ErrSubscribed)
}

// With a new time, an old duplicate that is requeued would pass the age check of Retention.
func (c *contract) poisonedTime() {
	const firstPublish = "2026-05-04T01:02:01Z"
	messages := c.subscribe(c.Context(), c.initialize("group"))
	relay := func(msg *message.Message) *message.Message {
		require.NoError(c, c.publisher.Publish(c.topic, msg))
		return Take(c, messages, 1)[0].Copy()
	}
	undated, dated := event("a", 1), event("a", 2)
	undated.Metadata.Set(middleware.ReasonForPoisonedKey, "too old")
	dated.Metadata.Set(middleware.ReasonForPoisonedKey, "failed")
	dated.Metadata.Set(ordering.PublishedAtMetadata, firstPublish)
	output := envelope.ForHandler(undated).Copy()

	require.Empty(c, relay(relay(undated)).Metadata.Get(ordering.PublishedAtMetadata))
	require.Equal(c, firstPublish, relay(relay(dated)).Metadata.Get(ordering.PublishedAtMetadata))
	require.NotEmpty(c, relay(output).Metadata.Get(ordering.PublishedAtMetadata), "a handler's copy is a new message")
}

// Otherwise the message that failed for lack of an entity would be nacked for ever, and stop its shard.
func (c *contract) poisonedWithoutEntity() {
	messages := c.subscribe(c.Context(), c.initialize("group"))
	for _, entity := range []string{"", strings.Repeat("x", ordering.MaxKeyLength+1)} {
		poisoned := event(entity, 1)
		poisoned.Metadata.Set(middleware.ReasonForPoisonedKey, "no entity")
		require.ErrorIs(c, c.publisher.Publish(c.topic, envelope.ForHandler(poisoned)), ordering.ErrInvalidKey,
			"a handler's copy is a new message")
		require.NoError(c, c.publisher.Publish(c.topic, poisoned))

		repaired := Take(c, messages, 1)[0].Copy()
		repaired.Metadata.Set("entity", "a")
		require.NoError(c, c.publisher.Publish(c.topic, repaired))
		require.Equal(c, "a", Take(c, messages, 1)[0].Metadata.Get(ordering.PartitionKeyMetadata))
	}
}

// V54: brokers behaved differently after Close.
func (c *contract) closes() {
	leaving, staying := c.initialize("group"), c.newSubscriber("group")
	messages := c.subscribe(c.Context(), leaving)
	require.NoError(c, c.publisher.Publish(c.topic, event("a", 1), event("a", 2), event("a", 3)))
	running := Receive(c, messages)
	require.Equal(c, "1", string(running.Payload))
	others := c.subscribe(c.Context(), staying)

	closed := make(chan error, 1)
	go func() { closed <- leaving.Close() }()
	select {
	case <-messages:
		require.Fail(c, "a message, or the end, before the handler was done")
	case <-others:
		require.Fail(c, "another instance has a message of a shard whose handler still runs")
	case <-running.Context().Done():
		require.Fail(c, "the context of a running handler ended")
	case <-time.After(quiet):
	}
	require.True(c, running.Ack())
	c.ends(messages)
	require.NoError(c, <-closed)
	c.take(others, 2, 3)

	require.NoError(c, leaving.Close())
	_, err := leaving.Subscribe(c.Context(), c.topic)
	require.ErrorIs(c, err, ordering.ErrClosed)
	require.NoError(c, c.publisher.Close())
	require.NoError(c, c.publisher.Close())
	require.ErrorIs(c, c.publisher.Publish(c.topic, event("a", 4)), ordering.ErrClosed)
}

// See package prefetch.
func (c *contract) readsAhead() {
	subscriber, next := c.initialize("group"), c.newSubscriber("group")
	for n := range 10 {
		require.NoError(c, c.publisher.Publish(c.topic, event("a", n)))
	}
	ctx, _ := prefetch.NewReader(c.Context())
	messages := c.subscribe(ctx, subscriber)
	shard, got := c.readShard(messages, 0, 10)
	got[1].Ack()
	got[0].Ack()
	got[3].Ack()
	for _, i := range []int{2, 4, 5, 6, 7, 8, 9} {
		got[i].Nack()
	}

	// What was not acknowledged comes again, in order. A broker may repeat 3 as well.
	var again *prefetch.Shard
	for _, want := range []int{2, 4, 5, 6} {
		msg := Receive(c, messages)
		if want == 4 && string(msg.Payload) == "3" {
			msg.Ack()
			msg = Receive(c, messages)
		}
		require.Equal(c, strconv.Itoa(want), string(msg.Payload))
		again = prefetch.ShardFrom(msg.Context())
		require.NotSame(c, shard, again)
		msg.Ack()
	}

	// The shard is asked for, and the next instance goes on where this one has ended.
	closed := make(chan error, 1)
	go func() { closed <- subscriber.Close() }()
	Await(c, again.Released(), "the shard is asked for")
	for msg := range messages {
		msg.Nack()
	}
	require.NoError(c, <-closed)
	c.take(c.subscribe(c.Context(), next), 7, 8, 9)
}

// More messages pass than the window and the default byte limit allow, and no acknowledgement passes the one that hangs.
func (c *contract) passesHung() {
	const later, size = 300, 16 << 10
	subscriber, next := c.initialize("group"), c.newSubscriber("group")
	require.NoError(c, c.publisher.Publish(c.topic, event("a", 0)))
	ctx, _ := prefetch.NewReader(c.Context())
	messages := c.subscribe(ctx, subscriber)
	shard, hung := c.readShard(messages, 0, 1)
	for n := 1; n <= later; {
		batch := make([]*message.Message, 50)
		for i := range batch {
			batch[i] = event("a", n)
			batch[i].Metadata.Set("padding", strings.Repeat("x", size))
			n++
		}
		require.NoError(c, c.publisher.Publish(c.topic, batch...))
		_, got := c.readShard(messages, n-len(batch), n)
		for _, msg := range got {
			msg.Ack()
		}
	}

	closed := make(chan error, 1)
	go func() { closed <- subscriber.Close() }()
	Await(c, shard.Released(), "the shard is asked for")
	hung[0].Nack()
	require.NoError(c, <-closed)
	c.take(c.subscribe(c.Context(), next), 0)
}

// V22: an instance without a database kept its shards from healthy ones.
func (c *contract) standsAside() {
	sick, healthy := c.initialize("group"), c.newSubscriber("group")
	require.NoError(c, c.publisher.Publish(c.topic, event("a", 0), event("a", 1)))
	ctx, reader := prefetch.NewReader(c.Context())
	messages := c.subscribe(ctx, sick)
	shard, got := c.readShard(messages, 0, 2)
	others := c.subscribe(c.Context(), healthy)
	reader.StandAside(true)
	Await(c, shard.Released(), "the shard is asked for")
	for _, msg := range got {
		msg.Nack()
	}
	c.take(others, 0, 1)
	require.NoError(c, healthy.Close())
	reader.StandAside(false)
	require.NoError(c, c.publisher.Publish(c.topic, event("a", 2)))
	_, got = c.readShard(messages, 2, 3)
	got[0].Ack()
}

func (c *contract) ready() {
	subscriber, broker := c.open(c, c.topic, "group")
	require.Implements(c, (*interface{ Ready(context.Context) error })(nil), subscriber)
	ready := subscriber.(interface{ Ready(context.Context) error }).Ready
	becomes := func(missing string) { // "" is ready
		c.Helper()
		for began := time.Now(); ; time.Sleep(10 * time.Millisecond) {
			err := ready(c.Context())
			if missing == "" && err == nil || missing != "" && err != nil && strings.Contains(err.Error(), missing) {
				return
			}
			require.Less(c, time.Since(began), timeout, "want %q, it says %v", missing, err)
		}
	}
	becomes("no topic is subscribed")
	ctx, reader := prefetch.NewReader(c.Context())
	c.subscribe(ctx, subscriber)
	becomes("")
	reader.StandAside(true)
	becomes("the database of its handler does not answer")
	reader.StandAside(false)
	becomes("")
	broker.Refuse(true)
	becomes(":") // the error of the client
	broker.Refuse(false)
	becomes("")
	require.NoError(c, subscriber.Close())
	require.ErrorIs(c, ready(c.Context()), ordering.ErrClosed)
}

// readShard reads the events of one entity, all of one shard, and settles none.
func (c *contract) readShard(messages <-chan *message.Message, from, to int) (shard *prefetch.Shard, got []*message.Message) {
	c.Helper()
	for n := from; n < to; n++ {
		msg := Receive(c, messages)
		require.Equal(c, strconv.Itoa(n), string(msg.Payload))
		if shard == nil {
			shard = prefetch.ShardFrom(msg.Context())
			require.NotNil(c, shard)
		}
		require.Same(c, shard, prefetch.ShardFrom(msg.Context()))
		got = append(got, msg)
	}
	return shard, got
}

func (c *contract) newSubscriber(group string) message.Subscriber {
	subscriber, _ := c.open(c, c.topic, group)
	return subscriber
}

func (c *contract) initialize(group string) message.Subscriber {
	c.Helper()
	subscriber := c.newSubscriber(group)
	require.Implements(c, (*message.SubscribeInitializer)(nil), subscriber)
	require.NoError(c, subscriber.(message.SubscribeInitializer).SubscribeInitialize(c.topic))
	return subscriber
}

func (c *contract) subscribe(ctx context.Context, subscriber message.Subscriber) <-chan *message.Message {
	c.Helper()
	messages, err := subscriber.Subscribe(ctx, c.topic)
	require.NoError(c, err)
	return messages
}

// take handles the next messages, which must be those.
func (c *contract) take(messages <-chan *message.Message, want ...int) {
	c.Helper()
	for _, n := range want {
		msg := Receive(c, messages)
		require.Equal(c, strconv.Itoa(n), string(msg.Payload))
		require.True(c, msg.Ack())
	}
}

func (c *contract) ends(messages <-chan *message.Message) {
	c.Helper()
	select {
	case _, open := <-messages:
		require.False(c, open, "another message")
	case <-time.After(timeout):
		require.Fail(c, "the subscription goes on")
	}
}

func event(entity string, n int) *message.Message { return Event(entity, strconv.Itoa(n)) }
