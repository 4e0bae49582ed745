package recipes

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// protectAndLog adds the deduplication middleware, and returns a function that lists the warnings of JoinDB.
func (s *service) protectAndLog() (warnings func() []string) {
	log := logs.NewRecorder()
	s.router.AddMiddleware(must(middleware.NewDeduplication(s.store(), deduplicator.FromUUID(), middleware.Logger(log))))
	return func() (texts []string) {
		for _, entry := range log.Errors() {
			text := fmt.Sprint(entry.Err)
			if strings.HasPrefix(text, "the handler writes through") || strings.HasPrefix(text, "the handler releases") {
				texts = append(texts, text)
			}
		}
		return texts
	}
}

func TestRecipesOnJoinDBGetNoWarning(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	warnings, bus := s.protectAndLog(), s.newSharedBus()
	s.handle("stock", failingOnce(newHandler(s.db)))
	s.handle("imports", func(msg *message.Message) error {
		request := make(chan error)
		go func() { request <- bus.Publish(t.Context(), orderPlaced{"request"}) }()
		return errors.Join(<-request, bus.Publish(msg.Context(), orderPlaced{"import"}))
	})
	s.run()

	s.deliver("stock", event("", `{"Order": "stock"}`))
	s.deliver("imports", event("", ""))
	s.await("stock request import", selectPlacedOrders)
	if got := warnings(); len(got) > 0 {
		t.Errorf("the log has %q", got)
	}
}

func TestSharedBusReportsAHandlerThatPublishesWithoutItsContext(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	warnings, bus := s.protectAndLog(), s.newSharedBus()
	_, _, line, _ := runtime.Caller(0)
	forgetful := func(*message.Message) error { return bus.Publish(context.Background(), orderPlaced{"7"}) }
	s.handle("imports", failingOnce(forgetful))
	s.run()

	s.deliver("imports", event("", ""))
	s.await("7 7", selectPlacedOrders) // Each attempt has published it.
	place := fmt.Sprint("warnings_test.go:", line+1)
	if got := warnings(); len(got) != 1 || !strings.Contains(got[0], place) {
		t.Errorf("the log has %q, want one warning with %s", got, place)
	}
}
