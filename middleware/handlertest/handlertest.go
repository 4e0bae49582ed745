// Package handlertest tests that what a handler does to a database happens once, whatever goes
// wrong meanwhile:
//
//	func TestReserve(t *testing.T) {
//		handlertest.Test(t, db, reserve, newOrder, "SELECT COUNT(*) FROM reservations")
//	}
package handlertest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/scratch"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// Test runs handler behind [middleware.Deduplicate] on db, which has the tables that it writes.
// It delivers a message twice, two copies at once, a message whose handler fails after its
// writes, and one for each statement that can fail. It reports the first message whose effect
// is not there exactly once, and why.
//
// NewMessage returns another event each time. Effect is a query for one whole number, such as a
// count or a sum, which each event changes by the same amount. A handler that returns messages
// fits with a function around it. One of [middleware.Batch] gets one message at a time: use [TestGroups] as well.
//
// What the handler writes stays in db; the tables of the deduplicator are dropped at the end.
func Test(t testing.TB, db *sql.DB, handler message.NoPublishHandlerFunc, newMessage func() *message.Message, effect string) {
	t.Helper()
	r := &rig{db: db, handler: handler, newMessage: newMessage, query: effect, broker: make(source)}
	r.alive, r.end = context.WithCancel(t.Context())
	defer r.end()
	r.store = scratch.Open(t, db, r.hook, nil)

	r.withRouter(t, r.broker, r.handle, r.run)
}

// withRouter calls check while a router runs handler, and reports its error.
func (r *rig) withRouter(
	t testing.TB, sub message.Subscriber, handler message.NoPublishHandlerFunc, check func(context.Context) error,
	opts ...middleware.Option,
) {
	t.Helper()
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(middleware.Deduplicate(r.store, deduplicator.FromMetadata(keyField), opts...))
	router.AddConsumerHandler("handlertest", "handlertest", sub, handler)
	ended := make(chan error, 1)
	go func() { ended <- router.Run(context.WithoutCancel(t.Context())) }()
	select {
	case <-router.Running():
	case err := <-ended:
		t.Fatal(err)
	}
	if err := errors.Join(check(t.Context()), router.Close(), <-ended); err != nil {
		t.Error(err)
	}
}

// run returns the first fault.
func (r *rig) run(ctx context.Context) error {
	once, err := r.deliver(ctx, 1)
	switch {
	case err != nil:
		return fmt.Errorf("nothing goes wrong, but %w", err)
	case once == 0:
		return fmt.Errorf("a message was handled, but %q returns the same as before: does it see what the handler writes, and is each message a new event?", r.query)
	}
	check := func(what string, copies ...int) error {
		got, err := r.deliver(ctx, copies...)
		switch {
		case err != nil:
			return fmt.Errorf("%s: %w", what, err)
		case got != once:
			why := "Something is lost: does the handler remember in memory what it has done?"
			if got/once > 0 {
				why = "Something was done twice. " + outside
			}
			return fmt.Errorf("%s: this message has changed %q by %d, the first one by %d. %s", what, r.query, got, once, why)
		}
		return nil
	}
	points := r.passed()
	if err := check("a message comes twice", 1, 1); err != nil {
		return err
	}
	if err := check("two copies of a message come at once", 2); err != nil {
		return err
	}
	for point := len(points); point > 0; point-- {
		r.fail(point)
		if err := check(points[point-1]+" and the message is tried again", 1); err != nil {
			return err
		}
		if r.savepoints { // with them the handler may mend the failure of a statement
			break
		}
	}
	return nil
}
