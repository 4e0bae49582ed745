package recipes

import (
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func (s *service) addPlainMiddlewares(saveStatus message.NoPublishHandlerFunc) {
	store := s.store()
	s.setUp(func() { addPlainMiddlewares(s.router, store, s.publisher, s.subscriber, saveStatus) })
}

func TestPlainMiddlewaresDropDuplicatesAndStaleEventsAndPoisonFailures(t *testing.T) {
	t.Parallel()
	for name, setUp := range map[string]func(*service, message.NoPublishHandlerFunc){
		"NewFailureHandling": (*service).addPlainMiddlewares,
		"Watermill's Retry": func(s *service, saveStatus message.NoPublishHandlerFunc) {
			s.setUp(func() { require.NoError(s, addRetryAndPoisonQueue(s.router, s.store(), s.publisher, s.subscriber)) })
			s.addHandler("orders", saveStatus).AddMiddleware(s.staleRejection(orderID, producersVersion))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onEachBroker(t, func(s *service) {
				s.exec("CREATE TABLE reservations (item text CHECK (item <> 'bad'), number serial)")
				setUp(s, failingOnce(func(msg *message.Message) error {
					if err := reserve(msg); string(msg.Payload) != "bad" {
						return err
					}
					return middleware.Permanent(errPlanned)
				}))
				s.run()
				s.deliver("orders", versioned("1"), versioned("1"), versioned("3"), versioned("2"),
					event("x", "bad", "order_id", "7", "version", "9"), versioned("4"))
				s.awaitValue("1 3 4", selectReservations)
				s.awaitDeadLetters(1)
			})
		})
	}
}

func TestSecondHandlerOfAPrintedSetUpKeepsItsLateEvents(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	s.addPlainMiddlewares(reserve)
	s.addHandler("sales", reserve)
	s.run()
	s.deliver("sales", versioned("2"), versioned("1"), versioned("1"), event("x", "unversioned", "order_id", "7"))
	s.awaitValue("2 1 unversioned", selectReservations)
}

func TestHandlerOfThePoisonTopicGetsEveryDeadLetter(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	var hasFailed atomic.Bool
	report := func(msg *message.Message) error {
		if !hasFailed.Swap(true) {
			return errPlanned
		}
		_, err := s.db.ExecContext(msg.Context(), "INSERT INTO reservations VALUES ($1)", string(msg.Payload))
		return err
	}
	store, deadLetters := s.store(), s.forGroup("reports")
	s.setUp(func() { addDeadLetterHandler(s.router, store, s.publisher, s.subscriber, deadLetters, report) })
	s.addHandler("orders", func(*message.Message) error { return middleware.Permanent(errPlanned) })
	s.run()
	s.deliver("orders", versioned("1"), event(noID, "keyless"))
	s.awaitValue("1 keyless 1 keyless", selectReservations) // Their duplicates are poisoned too.
	s.awaitDeadLetters(2)
}

// refusingPublisher fails its first two calls.
type refusingPublisher struct {
	message.Publisher
	calls atomic.Int32
}

func (p *refusingPublisher) Publish(topic string, messages ...*message.Message) error {
	if p.calls.Add(1) <= 2 {
		return errPlanned
	}
	return p.Publisher.Publish(topic, messages...)
}

func TestRefusedOutputsArePublishedInOrderWithTheirUUIDs(t *testing.T) {
	t.Parallel()
	onEachBroker(t, func(s *service) {
		s.exec(createReservations)
		publisher := &refusingPublisher{Publisher: s.publisher}
		s.setUp(func() { s.addMiddlewares(deduplicationWithOutbox(s.router, s.store(), eventID, publisher)) })
		s.router.AddHandler("billing", "orders", s.subscriber, "invoices", publisher,
			func(msg *message.Message) ([]*message.Message, error) {
				invoice := versioned(string(msg.Payload))
				invoice.UUID = "invoice-" + string(msg.Payload)
				return []*message.Message{invoice}, nil
			})
		s.addHandler("invoices", func(msg *message.Message) error {
			msg.Payload = []byte(msg.UUID)
			return reserve(msg)
		})
		s.run()
		s.deliver("orders", versioned("1"), versioned("2"), versioned("3"))
		s.awaitReceived("invoices", 3)
		s.awaitValue("invoice-1 invoice-2 invoice-3", selectReservations)
		require.Greater(s, publisher.calls.Load(), int32(2), "the outputs must have met both refusals")
	})
}
