package pubsubs_test

import (
	"io"
	"slices"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

const handlerName = "orders"

// service is a protected handler on one Pub/Sub. The scenarios of the contract share it, each with its own entity.
type service struct {
	*app.App
	row      row
	owner    *testing.T // outlives the scenarios
	clients  pubSub
	in, out  string
	producer message.Publisher
	database *proxy.Proxy
	stop     func()

	mu        sync.Mutex
	behaviors map[string]message.HandlerFunc // by event id
	finished  map[string]bool                // by UUID: the plugin has acked the message
}

func closeAtEnd(t *testing.T, closer io.Closer) {
	t.Cleanup(func() { assert.NoError(t, closer.Close()) })
}

func startService(t *testing.T, row row) *service {
	t.Helper()
	database := testdb.Create(t, testdb.PGX)
	s := &service{
		row: row, owner: t, in: database.Name + "_in", out: database.Name + "_out",
		behaviors: map[string]message.HandlerFunc{}, finished: map[string]bool{},
	}
	s.App = app.New(t, database.Through(t, func(upstream string) string {
		s.database = proxy.New(t, upstream)
		return s.database.Address
	}))
	s.DB = database.Open(t) // Assertions bypass the proxy.
	s.clients = row.open(t, s.in, s.out)
	s.producer = testdb.Must(s.clients.publisher())(t)
	closeAtEnd(t, s.producer)
	s.start(t)
	return s
}

func (s *service) start(t *testing.T) {
	t.Helper()
	router := s.Router(t, s.Plugin(middleware.KeepOrder(app.Entity)))
	router.AddSubscriberDecorators(message.MessageTransformSubscriberDecorator(s.watchAck))
	subscriber, publisher := testdb.Must(s.clients.subscriber())(t), testdb.Must(s.clients.publisher())(t)
	router.AddHandler(handlerName, s.in, subscriber, s.out, publisher, s.handle)
	s.stop = routers.Run(s.owner, router)
}

func (s *service) watchAck(msg *message.Message) {
	go func() {
		select {
		case <-msg.Acked():
			s.mu.Lock()
			defer s.mu.Unlock()
			s.finished[msg.UUID] = true
		case <-msg.Nacked():
		case <-s.owner.Context().Done():
		}
	}()
}

func (s *service) handle(msg *message.Message) ([]*message.Message, error) {
	if err := s.Handle(msg); err != nil {
		return nil, err
	}
	s.mu.Lock()
	behavior := s.behaviors[msg.Metadata.Get("event_id")]
	s.mu.Unlock()
	if behavior == nil {
		return nil, nil
	}
	return behavior(msg)
}

// on sets what the handler does after it has written the effect of an event. Nil makes it succeed.
func (s *service) on(entity string, number int, behavior message.HandlerFunc) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.behaviors[app.Event(entity, number).Metadata.Get("event_id")] = behavior
}

// publish sends the events in one call, so that a subscriber that reads batches gets them together.
func (s *service) publish(t *testing.T, entity string, numbers ...int) []*message.Message {
	t.Helper()
	events := make([]*message.Message, len(numbers))
	for i, number := range numbers {
		events[i] = app.Event(entity, number)
	}
	require.NoError(t, s.producer.Publish(s.in, events...))
	return events
}

func (s *service) awaitAcks(t *testing.T, events []*message.Message) {
	t.Helper()
	app.Await(t, "acks", func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return !slices.ContainsFunc(events, func(event *message.Message) bool { return !s.finished[event.UUID] })
	})
}

func (s *service) wantEffects(t *testing.T, entity string, want ...int) {
	t.Helper()
	app.Await(t, "effects", func() bool { return len(s.Effects(t, entity)) >= len(want) })
	got := s.Effects(t, entity)
	if !s.row.ordered {
		slices.Sort(got)
	}
	require.Equal(t, want, got)
}
