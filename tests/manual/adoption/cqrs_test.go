package adoption_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

type statusChanged struct {
	Order   string
	Version int64
}

type noteAdded statusChanged

var marshaler = cqrs.JSONMarshaler{}

func marshal[E statusChanged | noteAdded](t *testing.T, event E) *message.Message {
	t.Helper()
	return testdb.Must(marshaler.Marshal(event))(t)
}

func (q queue) consumeGroup(t *testing.T, router *message.Router, handlers ...cqrs.GroupEventHandler) {
	t.Helper()
	processor := testdb.Must(cqrs.NewEventGroupProcessorWithConfig(router, cqrs.EventGroupProcessorConfig{
		GenerateSubscribeTopic: func(cqrs.EventGroupProcessorGenerateSubscribeTopicParams) (string, error) {
			return "events", nil
		},
		SubscriberConstructor: func(cqrs.EventGroupProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			return q, nil
		},
		Marshaler:         marshaler,
		AckOnUnknownEvent: true,
	}))(t)
	require.NoError(t, processor.AddHandlersGroup(handlerName, handlers...))
	routers.Run(t, router)
}

func TestCQRSMessageWithoutAKeyPointsToFromUUID(t *testing.T) {
	t.Parallel()
	a, q := newApp(t), make(queue)
	q.consume(t, a.Router(t, a.Plugin()), a.Handle)
	q.send(t, marshal(t, statusChanged{"7", 1}))
	testdb.Want(t, a.DB, 1, "SELECT count(*) FROM held_messages WHERE reason = 'no_key' AND error LIKE '%FromUUID%'")
}

func TestIgnoredEventTypeDoesNotMakeOthersStale(t *testing.T) {
	t.Parallel()
	a, q := newApp(t), make(queue)
	orderAndType := deduplicator.FromParts(deduplicator.FromJSON("Order"), deduplicator.FromMetadata("name"))
	plugin := middleware.Deduplicate(a.Store, deduplicator.FromUUID(),
		middleware.RejectStale(orderAndType, ordering.VersionFromJSON("Version")))

	var fixed atomic.Bool
	q.consumeGroup(t, a.Router(t, plugin), cqrs.NewGroupEventHandler(func(ctx context.Context, e *statusChanged) error {
		if !fixed.Load() {
			return middleware.Permanent(errors.New("unknown status"))
		}
		return a.Insert(middleware.Tx(ctx), e.Order, e.Version)
	}))

	q.send(t, marshal(t, statusChanged{"7", 1}), marshal(t, noteAdded{"7", 4}))
	fixed.Store(true)
	a.Operate(t, operate.Retry)
	a.AwaitHeld(t, 0)
	q.send(t, marshal(t, statusChanged{"7", 3}), marshal(t, statusChanged{"7", 2}))
	require.Equal(t, []int{1, 3}, a.Effects(t, "7"))
}

func TestStaleProjectionKeepsTheEffectsOfItsGroup(t *testing.T) {
	t.Parallel()
	a, q := newApp(t), make(queue)
	testdb.Exec(t, a.DB, "CREATE TABLE orders AS SELECT '7' AS id, 0 AS version")

	record := func(name string) cqrs.GroupEventHandler {
		return cqrs.NewGroupEventHandler(func(ctx context.Context, e *statusChanged) error {
			return a.Insert(middleware.Tx(ctx), name, e.Version)
		})
	}
	project := cqrs.NewGroupEventHandler(func(ctx context.Context, e *statusChanged) error {
		err := ordering.RequireApplied(middleware.Tx(ctx).ExecContext(ctx,
			"UPDATE orders SET version = $2 WHERE id = $1 AND version < $2", e.Order, e.Version))
		if errors.Is(err, ordering.ErrStale) {
			return nil
		}
		return err
	})
	router := a.Router(t, middleware.Deduplicate(a.Store, deduplicator.FromUUID(), middleware.AnyOrder()))
	q.consumeGroup(t, router, record("before"), project, record("after"))

	late := marshal(t, statusChanged{"7", 1})
	q.send(t, marshal(t, statusChanged{"7", 2}), late, late)
	require.Equal(t, []int{2, 1}, a.Effects(t, "before"))
	require.Equal(t, []int{2, 1}, a.Effects(t, "after"))
	testdb.Want(t, a.DB, 2, "SELECT version FROM orders")
}
