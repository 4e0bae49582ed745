package pubsubs_test

import (
	"context"
	"errors"
	"net/http"
	"sync"
	"testing"
	"time"

	wmhttp "github.com/ThreeDotsLabs/watermill-http/v2/pkg/http"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/contract"
)

// endpoints knows the server of each topic, as a load balancer does.
type endpoints struct {
	mu      sync.Mutex
	servers map[string]*wmhttp.Subscriber
}

func (e *endpoints) request(topic string, msg *message.Message) (*http.Request, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	server := e.servers[topic]
	if server == nil || server.Addr() == nil {
		return nil, errors.New("no instance listens")
	}
	return wmhttp.DefaultMarshalMessageFunc("http://"+server.Addr().String()+"/"+topic, msg)
}

func (e *endpoints) set(topic string, server *wmhttp.Subscriber) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.servers[topic] = server
}

// endpoint is a subscriber for one topic that starts its own server.
type endpoint struct {
	*wmhttp.Subscriber
	all     *endpoints
	topic   string
	serving sync.WaitGroup
}

func (e *endpoint) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	messages, err := e.Subscriber.Subscribe(ctx, topic)
	e.topic = topic
	e.all.set(topic, e.Subscriber)
	e.serving.Go(func() { _ = e.StartHTTPServer() }) // It always ends with an error.
	return messages, err
}

func (e *endpoint) Close() error {
	e.all.set(e.topic, nil)
	defer e.serving.Wait()
	return e.Subscriber.Close()
}

// webhookSender stands in for the sender of webhooks. It posts one message at a time, until the response is a success.
type webhookSender struct {
	queue chan func()
	ctx   context.Context
	post  message.Publisher
}

func (s webhookSender) Publish(topic string, messages ...*message.Message) error {
	for _, msg := range messages {
		s.queue <- func() {
			for s.ctx.Err() == nil && s.post.Publish(topic, msg) != nil {
				time.Sleep(pollInterval)
			}
		}
	}
	return nil
}

func (s webhookSender) Close() error {
	close(s.queue)
	return nil
}

func webhooks(t *testing.T, _ ...string) contract.PubSub {
	all := &endpoints{servers: map[string]*wmhttp.Subscriber{}}
	publisher := func() (message.Publisher, error) {
		return wmhttp.NewPublisher(wmhttp.PublisherConfig{MarshalMessageFunc: all.request}, nil)
	}
	return contract.PubSub{
		Publisher: publisher,
		Subscriber: func() (message.Subscriber, error) {
			server, err := wmhttp.NewSubscriber("127.0.0.1:0", wmhttp.SubscriberConfig{}, nil)
			return &endpoint{Subscriber: server, all: all}, err
		},
		Producer: func() (message.Publisher, error) {
			post, err := publisher()
			sender := webhookSender{queue: make(chan func(), 100), ctx: t.Context(), post: post}
			go func() {
				for send := range sender.queue {
					send()
				}
			}()
			return sender, err
		},
	}
}

// serve runs router with handler on the path /orders, and returns a function that posts an event there.
func serve(t *testing.T, router *message.Router, handler message.NoPublishHandlerFunc) func(*message.Message) int {
	t.Helper()
	server := testdb.Must(wmhttp.NewSubscriber("127.0.0.1:0", wmhttp.SubscriberConfig{}, nil))(t)
	router.AddConsumerHandler("orders", "/orders", server, handler)
	routers.Run(t, router)
	go func() { assert.ErrorIs(t, server.StartHTTPServer(), http.ErrServerClosed) }()
	app.Await(t, "the server", func() bool { return server.Addr() != nil })
	return func(event *message.Message) int {
		request := testdb.Must(wmhttp.DefaultMarshalMessageFunc("http://"+server.Addr().String()+"/orders", event))(t)
		response, err := (&http.Client{Timeout: wait.Limit()}).Do(request)
		require.NoError(t, err, "waiting for the response to %s", wait.Describe(event))
		require.NoError(t, response.Body.Close())
		return response.StatusCode
	}
}

func TestHTTPResponseHasTheHandlersStatus(t *testing.T) {
	t.Parallel()
	plugin := func(_ *testing.T, a *app.App, router *message.Router) { router.AddPlugin(a.Plugin()) }
	for name, tt := range map[string]struct {
		protect     func(*testing.T, *app.App, *message.Router)
		uncommitted int // The status if the handler has set 201, and its transaction is then rolled back.
	}{
		"plugin":             {plugin, http.StatusOK},                 // The message is held, so it is safe.
		"NewFailureHandling": {protectWithPoisonQueue, http.StatusOK}, // The message is poisoned, so it is safe.
		"plain":              {protectPlainly, http.StatusInternalServerError},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a := app.New(t, testdb.Create(t, testdb.SQLite))
			router := a.Router(t)
			router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
				return func(msg *message.Message) ([]*message.Message, error) {
					if msg.Metadata.Get("entity") == "unauthorized" {
						wmhttp.SetResponseStatusCode(msg, http.StatusUnauthorized)
						return nil, nil
					}
					return next(msg)
				}
			})
			tt.protect(t, a, router)
			post := serve(t, router, func(msg *message.Message) error {
				wmhttp.SetResponseStatusCode(msg, http.StatusCreated)
				switch msg.Metadata.Get("entity") {
				case "invalid":
					wmhttp.SetResponseStatusCode(msg, http.StatusUnprocessableEntity)
					return middleware.Permanent(errors.New("unknown product"))
				case "uncommitted":
					return middleware.Permanent(errors.New("the commit fails"))
				}
				return a.Handle(msg)
			})

			assert.Equal(t, http.StatusCreated, post(app.Event("order", 1)))
			assert.Equal(t, http.StatusOK, post(app.Event("order", 1)), "a duplicate")
			assert.Equal(t, http.StatusUnauthorized, post(app.Event("unauthorized", 1)))
			assert.Equal(t, http.StatusUnprocessableEntity, post(app.Event("invalid", 1)))
			assert.Equal(t, tt.uncommitted, post(app.Event("uncommitted", 1)))
			assert.Equal(t, []int{1}, a.Effects(t, "order"))
		})
	}
}

func protectWithPoisonQueue(t *testing.T, a *app.App, router *message.Router) {
	t.Helper()
	poison := testdb.Must(goChannel(t).Publisher())(t)
	router.AddMiddleware(testdb.Must(middleware.NewFailureHandling(a.Store, poison, nil, "poison", middleware.Logger(a.Logger)))(t))
	protectPlainly(t, a, router)
}

func protectPlainly(t *testing.T, a *app.App, router *message.Router) {
	t.Helper()
	logger := middleware.Logger(a.Logger)
	router.AddMiddleware(
		testdb.Must(middleware.NewPartitioning(app.Entity, logger))(t),
		testdb.Must(middleware.NewDeduplication(a.Store, app.Key, logger))(t),
	)
}

func TestRouterStopsWithHandlersThatShareAnHTTPSubscriber(t *testing.T) {
	t.Parallel()
	for _, how := range []string{"Close", "context"} {
		t.Run(how, func(t *testing.T) {
			t.Parallel()
			a := app.New(t, testdb.Create(t, testdb.SQLite))
			router := a.Router(t, a.Plugin())
			server := testdb.Must(wmhttp.NewSubscriber("127.0.0.1:0", wmhttp.SubscriberConfig{}, nil))(t)
			for _, path := range []string{"/orders", "/refunds", "/returns"} {
				router.AddConsumerHandler(path, path, server, a.Handle)
			}
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			stopped := make(chan error, 1)
			go func() { stopped <- router.Run(ctx) }()
			wait.Receive(t, "the router to start", router.Running())

			if how == "context" {
				cancel()
				contract.CloseAtEnd(t, server) // The Router closes no subscriber in this case.
			} else {
				require.NoError(t, router.Close())
			}
			select {
			case err := <-stopped:
				require.NoError(t, err)
			case <-time.After(time.Minute):
				t.Fatal("the router does not stop")
			}
		})
	}
}
