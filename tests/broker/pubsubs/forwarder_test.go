package pubsubs_test

import (
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/forwarder"
	"github.com/ThreeDotsLabs/watermill/message"
	wmmiddleware "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/redisstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/contract"
)

// runNamedForwarder runs router with a Forwarder that has a name of its own, and sends it an event for the topic "out".
func runNamedForwarder(
	t *testing.T, router *message.Router, middlewares ...message.HandlerMiddleware,
) <-chan *message.Message {
	t.Helper()
	config := forwarder.Config{Router: router, Middlewares: middlewares}
	name := reflect.ValueOf(&config).Elem().FieldByName("HandlerName")
	if !name.IsValid() {
		t.Skip("this version of Watermill cannot name a Forwarder")
	}
	name.SetString("billing_outbox")

	broker := gochannel.NewGoChannel(gochannel.Config{}, nil)
	forwarded := testdb.Must(broker.Subscribe(t.Context(), "out"))(t)
	testdb.Must(forwarder.NewForwarder(broker, broker, router.Logger(), config))(t)
	routers.Run(t, router)
	require.NoError(t, forwarder.NewPublisher(broker, forwarder.PublisherConfig{}).Publish("out", app.Event("order", 1)))
	return forwarded
}

func wantForwarded(t *testing.T, forwarded <-chan *message.Message) {
	t.Helper()
	select {
	case msg := <-forwarded:
		require.Equal(t, "order/1", msg.Metadata.Get("event_id"))
		msg.Ack()
	case <-time.After(30 * time.Second):
		t.Fatal("nothing is forwarded")
	}
}

func TestForwarderIsLeftAloneUnderAnyName(t *testing.T) {
	t.Parallel()
	for name, run := range map[string]func(*testing.T, *app.App) <-chan *message.Message{
		"plugin": func(t *testing.T, a *app.App) <-chan *message.Message {
			// A protected handler with InstantAck would be refused.
			return runNamedForwarder(t, a.Router(t, a.Plugin()), wmmiddleware.InstantAck)
		},
		"plain": func(t *testing.T, a *app.App) <-chan *message.Message {
			router := a.Router(t)
			router.AddMiddleware(wmmiddleware.Recoverer)
			protectPlainly(t, a, router)
			return runNamedForwarder(t, router)
		},
		"redis": func(t *testing.T, a *app.App) <-chan *message.Message {
			client := redis.NewClient(&redis.Options{Addr: testdb.Server(t, "TEST_REDIS_ADDR")})
			contract.CloseAtEnd(t, client)
			return runNamedForwarder(t, a.Router(t, redisstore.Deduplicate(client, app.Key, redisstore.Service("test"))))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			wantForwarded(t, run(t, app.New(t, testdb.Create(t, testdb.SQLite))))
		})
	}
}

func TestEnvelopeThatWasHeldIsForwardedByAPluginThatNamesItsForwarder(t *testing.T) {
	t.Parallel()
	a := app.New(t, testdb.Create(t, testdb.SQLite))
	named := middleware.Handlers("billing_outbox")
	before := a.Router(t, a.Plugin(named))
	runNamedForwarder(t, before)
	a.AwaitHeld(t, 1)
	require.NoError(t, before.Close())

	after := a.Router(t, middleware.Deduplicate(a.Store, deduplicator.FromUUID(), named, middleware.AnyOrder()), a.Plugin())
	forwarded := runNamedForwarder(t, after)
	plan := testdb.Must(operate.Preview(t.Context(), a.Store, operate.Retry, operate.Filter{Reason: deduplicator.NoKey}))(t)
	_, _, err := operate.Do(t.Context(), a.Store, plan, "test", "the Forwarder has a key")
	require.NoError(t, err)
	wantForwarded(t, forwarded) // the new envelope
	wantForwarded(t, forwarded)
	a.AwaitHeld(t, 0)
}

func TestPlainMiddlewareNamesTheRemedyForAForwarderThatItCannotSee(t *testing.T) {
	t.Parallel()
	a := app.New(t, testdb.Create(t, testdb.SQLite))
	router := a.Router(t)
	poisonQueue := testdb.Must(wmmiddleware.PoisonQueue(gochannel.NewGoChannel(gochannel.Config{}, nil), "poison"))(t)
	router.AddMiddleware(poisonQueue)
	protectPlainly(t, a, router)
	runNamedForwarder(t, router, wmmiddleware.Recoverer)
	app.Await(t, "the warning", func() bool { return strings.Contains(a.Log(), "ExceptHandlers") })
}

func TestPluginWarnsOfAHandlerThatOnlyHasTheNameOfAForwarder(t *testing.T) {
	t.Parallel()
	a := app.New(t, testdb.Create(t, testdb.SQLite))
	router := a.Router(t, a.Plugin())
	router.AddConsumerHandler("requeuer", "in", gochannel.NewGoChannel(gochannel.Config{}, nil), a.Handle)
	routers.Run(t, router)
	require.Contains(t, a.Log(), "is not protected")
}
