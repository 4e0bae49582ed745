package contract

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

// HandlerName is the name of a [Service]'s handler.
const HandlerName = "orders"

// Service is a protected handler on one Pub/Sub. The scenarios of the contract share it, each with its own entity.
type Service struct {
	*app.App
	Clients PubSub
	In, Out string // the handler's topics
	Stop    func() // closes the running router

	row      Row
	owner    *testing.T // outlives the scenarios
	producer message.Publisher
	database *proxy.Proxy

	mu        sync.Mutex
	behaviors map[string]message.HandlerFunc // by event id
	finished  map[string]bool                // by UUID: the plugin has acked the message
}

// CloseAtEnd closes closer when the test ends.
func CloseAtEnd(t *testing.T, closer io.Closer) {
	t.Cleanup(func() { assert.NoError(t, closer.Close()) })
}

// Start runs a service on the row's Pub/Sub until the end of the test.
func Start(t *testing.T, row Row) *Service {
	t.Helper()
	database := testdb.Create(t, testdb.PGX)
	s := &Service{
		row: row, owner: t, In: database.Name + "_in", Out: database.Name + "_out",
		behaviors: map[string]message.HandlerFunc{}, finished: map[string]bool{},
	}
	s.App = app.New(t, database.Through(t, func(upstream string) string {
		s.database = proxy.New(t, upstream)
		return s.database.Address
	}))
	s.DB = database.Open(t) // Assertions bypass the proxy.
	s.Clients = row.Open(t, s.In, s.Out)
	if s.Clients.Producer == nil {
		s.Clients.Producer = s.Clients.Publisher
	}
	s.producer = testdb.Must(s.Clients.Producer())(t)
	CloseAtEnd(t, s.producer)
	s.Start(t)
	return s
}

// Start runs a new router.
func (s *Service) Start(t *testing.T) {
	t.Helper()
	subscriber, publisher := testdb.Must(s.Clients.Subscriber())(t), testdb.Must(s.Clients.Publisher())(t)
	var router *message.Router
	if s.row.isPlain {
		router = s.plainRouter(t, publisher, subscriber)
		router.AddConsumerHandler(HandlerName, s.In, subscriber, func(msg *message.Message) error {
			_, err := s.handle(msg)
			return err
		})
		CloseAtEnd(s.owner, publisher)
	} else {
		router = s.Router(t, s.Plugin(append(slices.Clip(s.row.Options), middleware.KeepOrder(app.Entity))...))
		router.AddHandler(HandlerName, s.In, subscriber, s.Out, publisher, s.handle)
	}
	router.AddSubscriberDecorators(message.MessageTransformSubscriberDecorator(s.watchAck))
	s.Stop = routers.Run(s.owner, router)
}

func (s *Service) watchAck(msg *message.Message) {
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

func (s *Service) handle(msg *message.Message) ([]*message.Message, error) {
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

// On sets what the handler does after it has written the effect of an event. Nil makes it succeed.
func (s *Service) On(entity string, number int, behavior message.HandlerFunc) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.behaviors[app.Event(entity, number).Metadata.Get("event_id")] = behavior
}

// Publish sends the events in one call, so that a subscriber that reads batches gets them together.
func (s *Service) Publish(t *testing.T, entity string, numbers ...int) []*message.Message {
	t.Helper()
	events := make([]*message.Message, len(numbers))
	for i, number := range numbers {
		events[i] = app.Event(entity, number)
	}
	require.NoError(t, s.producer.Publish(s.In, events...))
	return events
}

// AwaitAcks waits until the plugin has acked the events.
func (s *Service) AwaitAcks(t *testing.T, events []*message.Message) {
	t.Helper()
	app.Await(t, "acks", func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return !slices.ContainsFunc(events, func(event *message.Message) bool { return !s.finished[event.UUID] })
	})
}

// WantEffects waits for the effects of an entity, and checks their order if the row promises one.
func (s *Service) WantEffects(t *testing.T, entity string, want ...int) {
	t.Helper()
	app.Await(t, "effects", func() bool { return len(s.Effects(t, entity)) >= len(want) })
	got := s.Effects(t, entity)
	if !s.row.Ordered {
		slices.Sort(got)
	}
	require.Equal(t, want, got)
}
