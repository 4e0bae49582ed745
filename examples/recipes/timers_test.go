package recipes

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

const createCarts = "CREATE TABLE carts (id text PRIMARY KEY, reminder text NOT NULL, reminded integer NOT NULL DEFAULT 0)"

// reminders is one of the two recipes for a timer.
type reminders struct {
	key       deduplicator.KeyFunc
	visits    string // topic
	timers    string // topic
	newVisit  func(s *service) *message.Message
	addVisit  func(s *service, idleTime time.Duration)
	addRemind func(s *service)
}

var timerRecipes = map[string]reminders{
	"event id": {
		key: eventID, visits: "visits", timers: "reminders",
		newVisit: func(*service) *message.Message {
			visit := event("", "cart")
			visit.Metadata.Set("event_id", visit.UUID)
			return visit
		},
		addVisit: func(s *service, idleTime time.Duration) {
			s.router.AddHandler("visit", "visits", s.subscriber, "reminders", s.publisher, carts{s.store(), idleTime}.visit)
		},
		addRemind: func(s *service) { s.handle("reminders", carts{}.remind) },
	},
	"cqrs": {
		key: deduplicator.FromUUID(), visits: "cartVisited", timers: "cartIdle",
		newVisit: func(s *service) *message.Message { return testdb.Must(marshaler.Marshal(cartVisited{"cart"}))(s) },
		addVisit: func(s *service, idleTime time.Duration) {
			s.process(cqrs.NewEventHandler("visit", cqrsCarts{carts{s.store(), idleTime}, s.newBus(nameTimer)}.onVisited))
		},
		addRemind: func(s *service) { s.process(cqrs.NewEventHandler("remind", cqrsCarts{}.onIdle)) },
	},
}

func (s *service) process(handler cqrs.EventHandler) {
	s.Helper()
	processor := testdb.Must(cqrs.NewEventProcessorWithConfig(s.router, cqrs.EventProcessorConfig{
		GenerateSubscribeTopic: func(p cqrs.EventProcessorGenerateSubscribeTopicParams) (string, error) {
			return p.EventName, nil
		},
		SubscriberConstructor: func(cqrs.EventProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			return s.subscriber, nil
		},
		Marshaler: marshaler,
	}))(s)
	testdb.Must(processor.AddHandler(handler))(s)
}

func eachTimerRecipe(t *testing.T, test func(s *service, recipe reminders, protect protection)) {
	t.Helper()
	for name, recipe := range timerRecipes {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inEachMode(t, func(t *testing.T, protect protection) {
				s := newService(t, createCarts)
				testdb.NoError(t, s.subscriber.SubscribeInitialize(recipe.timers))
				protect(s, recipe.key)
				test(s, recipe, protect)
			})
		})
	}
}

func TestEachVisitReplacesTheCartsReminder(t *testing.T) {
	t.Parallel()
	eachTimerRecipe(t, func(s *service, recipe reminders, _ protection) {
		recipe.addVisit(s, time.Hour)
		s.run()
		var visits []*message.Message
		for range 10 {
			visits = append(visits, recipe.newVisit(s))
		}
		s.deliver(recipe.visits, visits...)
		testdb.Want(s, s.db, 1, "SELECT COUNT(*) FROM scheduled_messages")
	})
}

func TestReminderThatWasMovedTooLateIsIgnoredAndEachLaterOneTakesEffect(t *testing.T) {
	t.Parallel()
	eachTimerRecipe(t, func(s *service, recipe reminders, protect protection) {
		const idleTime = 100 * time.Millisecond
		visitAndAwaitReminder := func(count int) {
			s.deliver(recipe.visits, recipe.newVisit(s))
			s.awaitPublished(recipe.timers, count)
		}
		recipe.addVisit(s, idleTime)
		stop := s.run()
		visitAndAwaitReminder(1)
		visitAndAwaitReminder(2) // The first reminder has left, but nobody has handled it.
		stop()

		s.connect()
		protect(s, recipe.key)
		recipe.addVisit(s, idleTime)
		recipe.addRemind(s)
		s.run()
		s.awaitAcks(recipe.timers)
		testdb.Want(s, s.db, 1, "SELECT reminded FROM carts")

		visitAndAwaitReminder(3)
		s.await("2", "SELECT reminded FROM carts")
	})
}
