package middleware_test

import (
	"errors"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// multiError behaves like the error of hashicorp/go-multierror: Unwrap leads through its parts one by one, and only
// Is and As see the part at each step.
type multiError []error

func (m multiError) Error() string          { return errors.Join(m...).Error() }
func (m multiError) ErrorOrNil() error      { return m }
func (m multiError) WrappedErrors() []error { return m }
func (m multiError) Unwrap() error          { return remainingError(m) }

type remainingError []error

func (r remainingError) Error() string        { return r[0].Error() }
func (r remainingError) Is(target error) bool { return errors.Is(r[0], target) }
func (r remainingError) As(target any) bool   { return errors.As(r[0], target) }

func (r remainingError) Unwrap() error {
	if len(r) == 1 {
		return nil
	}
	return r[1:]
}

func TestEventIsDroppedOnlyIfStaleIsItsOnlyError(t *testing.T) {
	t.Parallel()
	stale := ordering.ErrStale
	for name, c := range map[string]struct {
		handle message.NoPublishHandlerFunc
		reason deduplicator.Reason // Empty if the event is dropped.
	}{
		// Some handlers mark all their errors. A retry would not make the event any newer.
		"permanent":   {returning(middleware.Permanent(stale)), ""},
		"retry after": {returning(middleware.RetryAfter(stale, time.Hour)), ""},
		"rest":        {returning(middleware.RestHandler(stale, time.Millisecond)), ""},
		"panic":       {func(*message.Message) error { panic(stale) }, deduplicator.Failed},
		"commit": {func(msg *message.Message) error {
			noError(t, middleware.Tx(msg.Context()).Commit())
			return stale
		}, deduplicator.Unknown},
		"multierror":             {returning(multiError{errNotYet, stale}), deduplicator.Failed},
		"multierror with a mark": {returning(multiError{middleware.Permanent(errNotYet), errNotYet}), deduplicator.Permanent},
		"multierror, all stale":  {returning(multiError{stale, stale}), ""},
	} {
		t.Run(name+" under the plugin", func(t *testing.T) {
			t.Parallel()
			r := sqliteRig(t)
			r.handle(c.handle, middleware.Retry(middleware.RetryPolicy{ImmediateAttempts: 1}))
			r.publish("orders", event("1"))
			if c.reason == "" {
				r.want(0, "SELECT COUNT(*) FROM held_messages")
			} else {
				r.want(1, "SELECT COUNT(*) FROM held_messages WHERE reason = '"+string(c.reason)+"'")
			}
		})
		t.Run(name+" under a plain middleware", func(t *testing.T) {
			t.Parallel()
			r := newPlainRig(t)
			r.consume(c.handle, r.deduplication())
			err := r.deliver(event("1"))
			wantEqual(r, c.reason != "", middleware.IsPoison(err))
			wantEqual(r, c.reason != "" && c.reason != deduplicator.Failed, middleware.IsPermanent(err))
		})
	}
}

// Under the plugin, the middlewares of InTransaction never see an event that RejectStale drops.
func TestMarkOfAMiddlewareDoesNotOverruleAJoinedStaleRejection(t *testing.T) {
	t.Parallel()
	markErrors := func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			outputs, err := next(msg)
			return outputs, middleware.Permanent(err)
		}
	}
	r := newPlainRig(t)
	r.consume(effect, r.deduplication(middleware.InTransaction(markErrors)), r.staleRejection())
	r.deliverAndWantAck(
		orderEvent{id: "new", order: "a", version: "2"}.message(),
		orderEvent{id: "old", order: "a", version: "1"}.message(),
	)
	r.want(1, "SELECT COUNT(*) FROM effects")
}

func TestErrorOfAVersionFunctionIsNeverStale(t *testing.T) {
	t.Parallel()
	r := newPlainRig(t)
	version := func(*message.Message) (int64, error) { return 0, ordering.ErrStale }
	r.consume(effect, r.deduplication(), must(middleware.NewStaleRejection(r.store, byOrder, version))(t))
	wantEqual(r, true, middleware.IsPoison(r.deliver(orderEvent{id: "1", order: "a", version: "1"}.message())))
	r.want(0, "SELECT COUNT(*) FROM processed_messages")
}
