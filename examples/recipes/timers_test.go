package recipes

import (
	"encoding/json"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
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
	newVisit  func() *message.Message
	addVisit  func(s *service, idleTime time.Duration)
	addRemind func(s *service)
}

var timerRecipes = map[string]reminders{
	"event id": {
		key: eventID, visits: "visits", timers: "reminders",
		newVisit: func() *message.Message { return event(watermill.NewUUID(), `{"ID": "7"}`) },
		addVisit: func(s *service, idleTime time.Duration) {
			s.router.AddHandler("visit", "visits", s.subscriber, "reminders", s.publisher, carts{s.store(), idleTime}.visit)
		},
		addRemind: func(s *service) { s.addHandler("reminders", carts{}.remind) },
	},
	"cqrs": {
		key: deduplicator.FromUUID(), visits: "cartVisited", timers: "cartIdle",
		newVisit: func() *message.Message { return newCartVisited("7") },
		addVisit: func(s *service, idleTime time.Duration) {
			bus := s.busOn(s.outbox.Publisher(), nameTimer)
			s.process(cqrs.NewEventHandler("visit", cqrsCarts{carts{s.store(), idleTime}, bus}.onVisited))
		},
		addRemind: func(s *service) { s.process(cqrs.NewEventHandler("remind", cqrsCarts{}.onIdle)) },
	},
}

func newCartVisited(cart string) *message.Message {
	visited := cartVisited{EventID: watermill.NewUUID(), OrderID: cart}
	return event(visited.EventID, string(must(json.Marshal(visited))), "order_id", cart, "name", "cartVisited")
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
			inEachMode(t, func(s *service, protect protection) {
				s.exec(createCarts)
				testdb.NoError(s, s.subscriber.SubscribeInitialize(recipe.timers))
				protect(s, recipe.key)
				test(s, recipe, protect)
			})
		})
	}
}

func TestEachIdleCartIsRemindedOnce(t *testing.T) {
	t.Parallel()
	onEachBroker(t, func(s *service) {
		const idleTime, cartsPerRecipe = 100 * time.Millisecond, 10
		s.exec(createCarts)
		s.protect()
		addReminders(s.router, carts{s.store(), idleTime}, s.publisher, s.subscriber)
		timerRecipes["cqrs"].addVisit(s, idleTime)
		timerRecipes["cqrs"].addRemind(s)
		s.run()
		for name, recipe := range timerRecipes {
			for cart := range cartsPerRecipe {
				s.publish(recipe.visits, newCartVisited(fmt.Sprint(name, cart)))
			}
			s.awaitAcks(recipe.visits)
			s.awaitReceived(recipe.timers, cartsPerRecipe)
		}
		testdb.Await(s, s.db, 2*cartsPerRecipe, "SELECT COUNT(*) FROM carts WHERE reminded = 1")
	})
}

func TestEachVisitReplacesTheCartsReminder(t *testing.T) {
	t.Parallel()
	eachTimerRecipe(t, func(s *service, recipe reminders, _ protection) {
		recipe.addVisit(s, time.Hour)
		s.run()
		var visits []*message.Message
		for range 10 {
			visits = append(visits, recipe.newVisit())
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
			s.deliver(recipe.visits, recipe.newVisit())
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
		s.awaitValue("2", "SELECT reminded FROM carts")
	})
}
