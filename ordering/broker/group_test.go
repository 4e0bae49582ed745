package broker

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// memoryClient gives each subscription one shard with the same messages. Their payloads are their types.
type memoryClient struct {
	publishOnly
	subscriptions prefetch.Subscriptions
	types         []string
	acked         atomic.Int32
}

func (c *memoryClient) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	ctx, sub, err := c.subscriptions.Begin(ctx, topic, time.Hour)
	if err != nil {
		return nil, err
	}
	sub.Patience, sub.Logger = time.Minute, watermill.NopLogger{}
	sub.Missing(nil)
	newMessage := func(name string) *message.Message { return message.NewMessage(watermill.NewUUID(), []byte(name)) }
	queue := prefetch.NewQueue(sub, newMessage, func(string) { c.acked.Add(1) })
	queue.Finished = func(string) string { return "" }
	queue.Add(c.types...)
	go func() {
		defer sub.Close()
		queue.Run(sub.Origin.Context(context.WithoutCancel(ctx)), ctx.Done())
	}()
	return sub.Messages, nil
}

func (*memoryClient) InitializePoisonTopic(string) error { return nil }
func (c *memoryClient) Ready(context.Context) error      { return c.subscriptions.Ready() }
func (c *memoryClient) Close() error                     { c.subscriptions.Close(); return nil }

// skipLog also records the topic and type of each info line.
type skipLog struct {
	*logs.Recorder
	mu      sync.Mutex
	skipped []string
}

func (l *skipLog) Info(_ string, fields watermill.LogFields) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.skipped = append(l.skipped, fmt.Sprint(fields["topic"], "/", fields["type"]))
}

// groupRig is a service whose Config.Group is "shop", in virtual time.
type groupRig struct {
	*testing.T
	client *memoryClient
	log    *skipLog
	root   *Subscriber
	isRead bool // by a reader that keeps the order itself, as the plugin does
}

func onGroupRig(t *testing.T, types []string, test func(r *groupRig)) {
	synctest.Test(t, func(t *testing.T) {
		r := &groupRig{T: t, client: &memoryClient{types: types}, log: &skipLog{Recorder: logs.NewRecorder()}}
		r.root = newService(r.client, kafka{}, Config{Group: "shop", MessageType: func(msg *message.Message) string {
			if string(msg.Payload) == "malformed" {
				panic("no\ntype")
			}
			return string(msg.Payload)
		}}, r.log)
		defer func() { require.NoError(t, r.root.Close()) }()
		test(r)
	})
}

func withAndWithoutReader(t *testing.T, types []string, test func(r *groupRig)) {
	for _, isRead := range []bool{false, true} {
		t.Run(fmt.Sprint("reader=", isRead), func(t *testing.T) {
			onGroupRig(t, types, func(r *groupRig) { r.isRead = isRead; test(r) })
		})
	}
}

func (r *groupRig) group(name string, types ...string) *Subscriber {
	subscriber, err := r.root.ForGroup(name, types...)
	require.NoError(r, err)
	return subscriber
}

func (r *groupRig) subscribe(subscriber *Subscriber, topic string) <-chan *message.Message {
	ctx := r.Context()
	if r.isRead {
		ctx, _ = prefetch.NewReader(ctx)
	}
	messages, err := subscriber.Subscribe(ctx, topic)
	require.NoError(r, err)
	return messages
}

// ackAll returns the types that arrive until the subscription is idle.
func ackAll(messages <-chan *message.Message) (types []string) {
	for {
		select {
		case msg := <-messages:
			types = append(types, string(msg.Payload))
			msg.Ack()
		case <-time.After(time.Second):
			return types
		}
	}
}

func hasEnded(messages <-chan *message.Message) bool {
	select {
	case _, isOpen := <-messages:
		return !isOpen
	default:
		return false
	}
}

func TestForGroupRefusesBadArgumentsWithARemedy(t *testing.T) {
	typed := Config{Group: "shop", MessageType: func(*message.Message) string { return "" }}
	for _, c := range []struct {
		config      Config
		group, want string
		types       []string
	}{
		{config: typed, group: "", want: "use 1 to 80"},
		{config: typed, group: "a&service=b", want: `"a&service=b": use 1 to 80`},
		{config: typed, group: strings.Repeat("x", 81), want: "use 1 to 80"},
		{config: typed, group: "stock", types: []string{"Sold", ""}, want: `"stock") has an empty type`},
		{config: Config{Group: "shop"}, group: "stock", types: []string{"Sold"}, want: "Config.MessageType is nil"},
		{config: Config{}, group: "stock", want: "Config.Group is empty"},
	} {
		_, err := newService(publishOnly{}, kafka{}, c.config, nil).ForGroup(c.group, c.types...)
		require.ErrorIs(t, err, ordering.ErrInvalidOption)
		require.ErrorContains(t, err, c.want)
	}
	_, err := newService(publishOnly{}, kafka{}, Config{Group: "shop"}, nil).ForGroup("stock")
	require.NoError(t, err, "a group without types needs no MessageType")
}

func TestForGroupStartingAtTakesOnlyAFixedTimeThatHasPassed(t *testing.T) {
	for _, backend := range []backend{kafka{}, rabbitMQ{}} {
		subscriber := newService(publishOnly{}, backend, Config{Group: "shop"}, nil)
		for want, start := range map[string]time.Time{
			"is the zero time":    {},
			"comes from time.Now": time.Now().Add(-time.Hour),
			"is in the future":    time.Now().Add(time.Hour).Round(0),
			"is before 1970":      time.UnixMilli(-1),
		} {
			_, err := subscriber.ForGroupStartingAt("fees", start)
			require.ErrorIs(t, err, ordering.ErrInvalidOption)
			require.ErrorContains(t, err, want)
		}
		_, err := subscriber.ForGroupStartingAt("fees", time.Date(2026, time.March, 1, 12, 0, 0, 0, time.UTC))
		require.NoError(t, err)
		_, err = subscriber.ForGroupStartingAt("fees", time.Now().Round(0))
		require.NoError(t, err, "a service may store the time of its first start")
	}
}

func TestForGroupNamesItsWholeGroupAndItsService(t *testing.T) {
	onGroupRig(t, []string{"Sold"}, func(r *groupRig) {
		originOf := func(messages <-chan *message.Message) envelope.Origin {
			return envelope.OriginFrom(wait.Receive(r, "the subscription's first message", messages).Context())
		}
		require.Equal(r, envelope.Origin{Group: "a.b", Service: "shop"}, originOf(r.subscribe(r.group("a.b"), "events")))
		require.Zero(r, originOf(r.subscribe(r.group("shop"), "events")), "the client knows its own group")
		r.root.service.backend = rabbitMQ{}
		require.Equal(r, envelope.Origin{Group: "c:d", Service: "shop"}, originOf(r.subscribe(r.group("c.d"), "events")))

		handled := wait.Receive(r, "the command", r.subscribe(r.group("sales"), "commands"))
		replies, err := r.root.Subscribe(handled.Context(), "replies")
		require.NoError(r, err)
		require.Zero(r, originOf(replies), "a handler's context must not pass its group on")
	})
}

func TestForGroupSkipsOtherTypesAndDeliversInDoubt(t *testing.T) {
	all := []string{"Paid", "Sold", "", "malformed", "Sol", "Returned", "malformed", "Paid"}
	withAndWithoutReader(t, all, func(r *groupRig) {
		require.Equal(r, all, ackAll(r.subscribe(r.group("audit"), "events")))
		require.Empty(r, r.log.Errors())
		got := ackAll(r.subscribe(r.group("stock", "Sold", "Returned"), "events"))
		require.Equal(r, []string{"Sold", "", "malformed", "Returned", "malformed"}, got)
		require.EqualValues(r, 2*len(all), r.client.acked.Load())
		require.Len(r, r.log.Errors(), 2)
		require.ErrorContains(r, r.log.Errors()[0].Err, "check the producer")
		require.EqualError(r, r.log.Errors()[1].Err, `no\ntype`)
	})
}

func TestForGroupLogsEachTopicsFirstMessageWithoutAType(t *testing.T) {
	var all []string
	for i := range maxLoggedTypes { // They must not use up the warning.
		all = append(all, fmt.Sprint("Unlisted", i))
	}
	onGroupRig(t, append(all, "", ""), func(r *groupRig) {
		for i, topic := range []string{"events", "commands"} {
			for _, group := range []string{"stock", "mail"} {
				require.Equal(r, []string{"", ""}, ackAll(r.subscribe(r.group(group, "Sold"), topic)))
			}
			require.Len(r, r.log.Errors(), i+1)
			require.Equal(r, topic, r.log.Errors()[i].Fields["topic"])
		}
	})
}

func TestForGroupLogsNoMissingTypeForATombstoneOrAPanic(t *testing.T) {
	onGroupRig(t, []string{"malformed"}, func(r *groupRig) {
		require.Empty(r, r.root.service.typeOf("events", message.NewMessage("tombstone", nil)))
		ackAll(r.subscribe(r.group("stock", "Sold"), "events"))
		require.Len(r, r.log.Errors(), 1)
		require.EqualError(r, r.log.Errors()[0].Err, `no\ntype`)
	})
}

func TestForGroupSkipsNoOffsetPastAnUnfinishedMessage(t *testing.T) {
	all := strings.Fields("Paid Sold " + strings.Repeat("Paid ", 3*prefetch.Window))
	withAndWithoutReader(t, all, func(r *groupRig) {
		messages := r.subscribe(r.group("stock", "Sold"), "events")
		sold := wait.Receive(r, "the event Sold", messages)
		time.Sleep(time.Second)
		sold.Nack()
		time.Sleep(time.Second)
		require.EqualValues(r, 1, r.client.acked.Load())
		require.Equal(r, []string{"Sold"}, ackAll(messages))
		require.EqualValues(r, len(all), r.client.acked.Load())
	})
}

func TestForGroupLogsEachTypeThatNoGroupOfItsTopicLists(t *testing.T) {
	onGroupRig(t, nil, func(r *groupRig) {
		r.subscribe(r.group("sales", "Sell"), "commands")
		r.subscribe(r.group("billing", "Paid"), "events")
		r.group("starts-later", "Shipped")
		r.client.types = []string{"Sold", "Paid", "Shipped", "Sell", "Renamed", "Renamed"}
		ackAll(r.subscribe(r.group("stock", "Sold"), "events"))
		ackAll(r.subscribe(r.group("bonus", "Sold"), "events"))
		synctest.Wait()
		require.Equal(r, []string{"events/Sell", "events/Renamed"}, r.log.skipped)
	})
}

func TestForGroupLogsNoTypeThatAGroupWithoutTypesReceives(t *testing.T) {
	onGroupRig(t, []string{"Placed", "Paid"}, func(r *groupRig) {
		lifecycle := r.group("lifecycle")
		require.Equal(r, []string{"Paid"}, ackAll(r.subscribe(r.group("starts-first", "Paid"), "orders")))
		ackAll(r.subscribe(lifecycle, "orders"))
		require.Equal(r, []string{"Paid"}, ackAll(r.subscribe(r.group("mail", "Paid"), "orders")))
		ackAll(r.subscribe(r.group("mail", "Paid"), "events"))
		synctest.Wait()
		require.Equal(r, []string{"events/Placed"}, r.log.skipped)
	})
}

func TestForGroupBoundsItsLogOfTypes(t *testing.T) {
	var types []string
	for i := range 2 * maxLoggedTypes {
		types = append(types, fmt.Sprint(i, strings.Repeat("\n", 10_000)))
	}
	onGroupRig(t, types, func(r *groupRig) {
		require.Empty(r, ackAll(r.subscribe(r.group("stock", "Sold"), "events")))
		require.EqualValues(r, len(types), r.client.acked.Load())
		require.Len(r, r.log.skipped, maxLoggedTypes)
		require.Less(r, len(r.log.skipped[0]), 1000)
		require.NotContains(r, r.log.skipped[0], "\n")
	})
}

func TestForGroupCannotSubscribeToATopicTwice(t *testing.T) {
	onGroupRig(t, nil, func(r *groupRig) {
		r.subscribe(r.root, "events")
		r.subscribe(r.group("stock", "Sold"), "events")
		for _, name := range []string{"shop", "stock"} {
			second := r.group(name, "Paid")
			_, err := second.Subscribe(r.Context(), "events")
			require.ErrorIs(r, err, ordering.ErrSubscribed)
			require.ErrorContains(r, err, "ForGroup with another name")
			r.subscribe(second, "payments")
			require.NoError(r, second.Close())
		}
	})
}

func TestForGroupCannotFilterThePoisonQueue(t *testing.T) {
	onGroupRig(t, nil, func(r *groupRig) {
		alerts := r.group("alerts", "Sold")
		require.NoError(r, alerts.InitializePoisonTopic("poison"))
		_, err := r.group("shop", "Sold").Subscribe(r.Context(), "poison")
		require.ErrorContains(r, err, "would delete the dead letters")
		r.subscribe(alerts, "poison")
		r.subscribe(r.group("shop"), "poison")
		require.NoError(r, r.root.InitializePoisonTopic("poison"))

		r.subscribe(r.group("shop", "Sold"), "subscribed-first")
		require.ErrorIs(r, r.root.InitializePoisonTopic("subscribed-first"), ordering.ErrInvalidOption)
	})
}

func TestForGroupIsCoveredByReadyAndClose(t *testing.T) {
	onGroupRig(t, nil, func(r *groupRig) {
		ctx, stock, status, spare := r.Context(), r.group("stock"), r.group("status"), r.group("spare")
		ofStock := r.subscribe(stock, "events")
		require.NoError(r, spare.Close())
		require.ErrorContains(r, r.root.Ready(ctx), `"status" has not subscribed`)
		ofStatus := r.subscribe(status, "events")
		require.NoError(r, r.root.Ready(ctx))
		requireClosed := func(subscriber *Subscriber) {
			_, err := subscriber.Subscribe(ctx, "events")
			require.ErrorIs(r, err, ordering.ErrClosed)
			require.ErrorIs(r, subscriber.Ready(ctx), ordering.ErrClosed)
			require.ErrorIs(r, subscriber.SubscribeInitialize("events"), ordering.ErrClosed)
			require.NoError(r, subscriber.Close())
		}

		require.NoError(r, stock.Close())
		require.True(r, hasEnded(ofStock))
		requireClosed(stock)
		synctest.Wait()
		require.False(r, hasEnded(ofStatus))
		require.NoError(r, status.Ready(ctx))

		require.NoError(r, r.root.Close())
		require.True(r, hasEnded(ofStatus))
		requireClosed(status)
	})
}

func TestForGroupCloseWaitsForAHandlerButNotForAnAbsentReader(t *testing.T) {
	onGroupRig(t, []string{"Sold", "Sold"}, func(r *groupRig) {
		busy, unread, began := r.group("busy", "Sold"), r.group("unread", "Sold"), time.Now()
		r.subscribe(unread, "events")
		running := wait.Receive(r, "the busy group's first event", r.subscribe(busy, "events"))
		time.AfterFunc(time.Second, func() { running.Ack() })
		synctest.Wait()
		require.NoError(r, unread.Close())
		require.Zero(r, time.Since(began))
		require.NoError(r, busy.Close())
		require.Equal(r, time.Second, time.Since(began))
		require.EqualValues(r, 1, r.client.acked.Load())
	})
}

func TestForGroupServesSixteenGroupsThatComeAndGo(t *testing.T) {
	onGroupRig(t, strings.Fields(strings.Repeat("Paid Sold ", 5)), func(r *groupRig) {
		var all sync.WaitGroup
		for i := range 16 {
			all.Go(func() {
				for round := range 10 {
					group := r.group(fmt.Sprint("group-", i), "Sold")
					ctx, cancel := context.WithCancel(r.Context())
					messages, err := group.Subscribe(ctx, "events")
					assert.NoError(r, err, "Close has returned before its subscription had ended")
					if round%2 == 0 {
						assert.Len(r, ackAll(messages), 5)
					}
					all.Go(cancel)
					all.Go(func() { _ = r.root.Ready(ctx) })
					assert.NoError(r, group.Close())
				}
			})
		}
		all.Wait()
		require.Equal(r, []string{"events/Paid"}, r.log.skipped)
	})
}
