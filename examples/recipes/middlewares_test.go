package recipes

import (
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func (s *service) addPlainMiddlewares(saveStatus message.NoPublishHandlerFunc) {
	addPlainMiddlewares(s.router, s.store(), s.publisher, s.subscriber, saveStatus)
}

func TestPlainMiddlewaresDropDuplicatesAndStaleEventsAndPoisonFailures(t *testing.T) {
	t.Parallel()
	for name, setUp := range map[string]func(*service, message.NoPublishHandlerFunc){
		"NewFailureHandling": (*service).addPlainMiddlewares,
		"Watermill's Retry": func(s *service, saveStatus message.NoPublishHandlerFunc) {
			s.handle("orders", saveStatus)
			testdb.NoError(s, addRetryAndPoisonQueue(s.router, s.store(), s.publisher, s.subscriber))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newService(t, "CREATE TABLE reservations (item text CHECK (item <> 'bad'), number serial)")
			setUp(s, failingOnce(func(msg *message.Message) error {
				if err := reserve(msg); string(msg.Payload) != "bad" {
					return err
				}
				return middleware.Permanent(errPlanned)
			}))
			s.run()
			s.deliver("orders", versioned("1"), versioned("1"), versioned("3"), versioned("2"),
				event("x", "bad", "order_id", "7", "version", "9"), versioned("4"))
			s.await("1 3 4", selectReservations)
			s.awaitPublished("orders.stock.poison", 1)
		})
	}
}

func TestSecondHandlerOfAPrintedSetUpKeepsItsLateEvents(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	s.addPlainMiddlewares(reserve)
	s.handle("sales", reserve)
	s.run()
	s.deliver("sales", versioned("2"), versioned("1"), versioned("1"), event("x", "unversioned", "order_id", "7"))
	s.await("2 1 unversioned", selectReservations)
}

func TestHandlerOfThePoisonTopicGetsEveryDeadLetter(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	addDeadLetterHandler(s.router, s.store(), s.publisher, s.subscriber, s.subscriber, func(msg *message.Message) error {
		_, err := s.db.ExecContext(msg.Context(), "INSERT INTO reservations VALUES ($1)", string(msg.Payload))
		return err
	})
	s.handle("orders", func(*message.Message) error { return middleware.Permanent(errPlanned) })
	s.run()
	s.deliver("orders", versioned("1"), versioned("1"), event("", "keyless"))
	s.await("1 1 keyless", selectReservations)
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
	s := newService(t, createReservations)
	publisher := &refusingPublisher{Publisher: s.publisher}
	s.router.AddMiddleware(
		must(middleware.NewPartitioning(ordering.FromMetadata("order_id"))),
		deduplicationWithOutbox(s.router, s.store(), eventID, publisher),
	)
	s.router.AddHandler("billing", "orders", s.subscriber, "invoices", publisher,
		func(msg *message.Message) ([]*message.Message, error) {
			invoice := versioned(string(msg.Payload))
			invoice.UUID = "invoice-" + string(msg.Payload)
			return []*message.Message{invoice}, nil
		})
	s.handle("invoices", func(msg *message.Message) error {
		msg.Payload = []byte(msg.UUID)
		return reserve(msg)
	})
	s.run()
	s.deliver("orders", versioned("1"), versioned("2"), versioned("3"))
	s.await("invoice-1 invoice-2 invoice-3", selectReservations)
}
