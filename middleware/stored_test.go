package middleware_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/access"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// A held message is the same message as the live one, also after a deploy.

var (
	byVersion  = ordering.VersionFromMetadata("version")
	errNotYet  = errors.New("not yet")
	manualOnly = middleware.Retry(middleware.RetryPolicy{MaxAttempts: 1})
)

// retryAll makes all held messages due.
func (r *rig) retryAll() { r.Helper(); r.exec("UPDATE held_messages SET due_at = held_at") }

// redeploy stops the router, and gives the rig a new one.
func (r *rig) redeploy(stop func()) {
	stop()
	r.router = newRouter(r.T)
	r.broker = gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
}

func (r *rig) wantOrder(want string) {
	r.Helper()
	if got := strings.Join(r.order(), " "); got != want {
		r.Errorf("effects are %q, want %q", got, want)
	}
}

// before is a middleware that calls do before the handler.
func before(do func(*message.Message) error) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			if err := do(msg); err != nil {
				return nil, err
			}
			return next(msg)
		}
	}
}

// decodeEntity is the work of a middleware without which the entity, the first letter of the id, cannot be read.
func decodeEntity(msg *message.Message) error {
	msg.Metadata.Set("order_id", msg.Metadata.Get("event_id")[:1])
	return nil
}

func TestHeldMessageKeepsVersionAndValuesOfItsContext(t *testing.T) {
	t.Parallel()
	type offsetKey struct{}
	type tenantKey struct{}
	offset := func(msg *message.Message) (int64, error) {
		value, _ := msg.Context().Value(offsetKey{}).(int64)
		return value, nil
	}
	tenant := func(ctx context.Context) string { value, _ := ctx.Value(tenantKey{}).(string); return value }
	withTenant := func(ctx context.Context, value string) context.Context {
		return context.WithValue(ctx, tenantKey{}, value)
	}
	for _, guard := range []middleware.PluginOption{middleware.RejectStale(byOrder, offset), middleware.Sequence(byOrder, offset)} {
		r := sqliteRig(t)
		var offsets atomic.Int64
		r.router.AddSubscriberDecorators(message.MessageTransformSubscriberDecorator(func(msg *message.Message) {
			msg.SetContext(withTenant(context.WithValue(msg.Context(), offsetKey{}, offsets.Add(1)), "acme\xff"))
		}))
		r.handle(func(msg *message.Message) error {
			if got := tenant(msg.Context()); got != "acme\xff" {
				t.Errorf("the tenant is %q", got)
			}
			if msg.Metadata.Get("event_id") == "2" && middleware.Attempt(msg.Context()) <= 2 {
				return middleware.RetryAfter(errNotYet, time.Millisecond)
			}
			return effect(msg)
		}, guard, middleware.KeepContext("tenant", tenant, withTenant))
		r.publish("orders", event("1", "order_id", "a"), event("2", "order_id", "a"))
		r.await(0, "SELECT COUNT(*) FROM held_messages")
		r.onlyEffects(2)
	}
}

// A middleware may copy its message's metadata to outputs, whose consumers would take these fields for their identity.
func TestMiddlewaresDoNotSeeTheStoredIdentityOfAHeldMessage(t *testing.T) {
	t.Parallel()
	for _, guard := range []middleware.PluginOption{keepOrder, middleware.RejectStale(byOrder, byVersion)} {
		virtual(t, func(r *rig) {
			r.router.AddMiddleware(before(decodeEntity), before(func(msg *message.Message) error {
				for field := range msg.Metadata {
					if strings.HasPrefix(field, "ordering_held_") {
						r.Errorf("a middleware sees the field %s", field)
					}
				}
				return nil
			}))
			var isFixed atomic.Bool
			id := strings.Repeat("long", 100)
			r.handle(failsUntil(&isFixed, id, effect), guard, manualOnly)
			r.publish("orders", event(id, "version", "1"))
			r.want(1, "SELECT COUNT(*) FROM held_messages WHERE CAST(metadata AS text) LIKE '%ordering_held_key%'")
			isFixed.Store(true)
			r.retryAll()
			r.await(1, "SELECT COUNT(*) FROM effects")
		})
	}
}

func TestStoredKeyAppliesAfterTheKeyFunctionChanges(t *testing.T) {
	t.Parallel()
	onOne(t, func(r *rig) {
		var changed atomic.Bool
		var paymentKeys sync.Map
		r.router.AddPlugin(deduplicate(r.store, func(msg *message.Message) (string, error) {
			return fmt.Sprint(changed.Load(), msg.Metadata.Get("event_id"), msg.Metadata.Get("padding")), nil
		}, manualOnly))
		r.router.AddConsumerHandler("stock", "orders", r.broker, func(msg *message.Message) error {
			id, key := msg.Metadata.Get("event_id"), ledger.KeyFor(msg.Context(), "pay")
			if first, _ := paymentKeys.LoadOrStore(id, key); first != key {
				r.Errorf("event %s is paid under a second key", id)
			}
			return failsUntil(&changed, id, effect)(msg)
		})
		r.run(r.router)
		r.publish("orders", event("short"), event("hashed", "padding", strings.Repeat("x", 300)))
		changed.Store(true)
		r.retryAll()
		r.await(0, "SELECT COUNT(*) FROM held_messages")
		r.publish("orders", event("short"))
		r.onlyEffects(2)
	})
}

func TestKeepOrderTakesOverEarlierHeldMessages(t *testing.T) {
	t.Parallel()
	for name, earlier := range map[string]middleware.PluginOption{
		"no order":       nil,
		"Sequence":       middleware.Sequence(byOrder, byVersion),
		"another entity": middleware.KeepOrder(byID),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onOne(t, func(r *rig) {
				write := r.logged()
				stop := r.handle(returning(errNotYet), earlier, manualOnly)
				r.publish("orders", event("a1", "order_id", "a", "version", "1"))
				r.redeploy(stop)
				r.handle(write, middleware.KeepOrder(byOrder))
				r.publish("orders", event("a2", "order_id", "a"), event("b1", "order_id", "b"))
				r.retryAll()
				r.await(0, "SELECT COUNT(*) FROM held_messages")
				r.wantOrder("b1 a1 a2")
			})
		})
	}
}

func TestRunSaysWhatToDrainBeforeKeepOrder(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	r.leaveHeld()
	r.refused("retry or skip the handler's held messages", deduplicate(r.store, byID, middleware.KeepOrder(byOrder)))
}

func TestUndecodedMessageBlocksItsPartitionKey(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		var decodes, handles atomic.Bool
		r.router.AddMiddleware(before(failsUntil(&decodes, "a1", decodeEntity)))
		r.handle(failsUntil(&handles, "b1", r.logged()), middleware.KeepOrder(byOrder), manualOnly)
		for _, id := range strings.Fields("b1 a1 b2 a2") {
			r.publish("orders", event(id, ordering.PartitionKeyMetadata, "c"))
		}
		r.publish("orders", event("c1", ordering.PartitionKeyMetadata, "another"))
		r.wantOrder("c1")

		decodes.Store(true)
		r.exec("UPDATE held_messages SET due_at = held_at WHERE message_key = 'a1'")
		r.await(2, "SELECT COUNT(*) FROM held_messages")
		handles.Store(true)
		r.retryAll()
		r.await(0, "SELECT COUNT(*) FROM held_messages")
		r.wantOrder("c1 a1 a2 b1 b2")
	})
}

// Event b2 fails before it can find out that b1 waits behind the undecoded a1.
func TestFailedMessageQueuesBehindItsPartitionKey(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	var fixed atomic.Bool
	r.router.AddMiddleware(before(failsUntil(&fixed, "a1", failsUntil(&fixed, "b2", decodeEntity))))
	r.handle(r.logged(), middleware.KeepOrder(byOrder), manualOnly)
	r.publish("orders", keyed("a1", "k"), keyed("b1", "k"), event("b2", ordering.PartitionKeyMetadata, "k", "order_id", "b"))
	r.want(1, "SELECT COUNT(DISTINCT entity) FROM held_messages")
	fixed.Store(true)
	r.retryAll()
	r.await(0, "SELECT COUNT(*) FROM held_messages")
	r.wantOrder("a1 b1 b2")
}

func TestLostConnectionBeforeTheHandlerUsesNoAttempt(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	var cut atomic.Bool
	r.store = must(deduplicator.Open(t.Context(), testdb.Hook(t, r.db, func(_ context.Context, e sqlhook.Event) error {
		if e.InTx && strings.Contains(e.Query, "held_messages") && cut.Swap(false) {
			return sqlhook.ErrCut
		}
		return nil
	})))(t)
	r.handle(effect, middleware.KeepOrder(byOrder), manualOnly)
	cut.Store(true)
	r.publish("orders", event("1", "order_id", "a"))
	if cut.Load() {
		t.Error("no connection was cut")
	}
	r.onlyEffects(1)
}

func TestCorrectedResendTakesThePlaceOfTheHeldMessage(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		broker := aheadtest.NewSingleShard()
		r.group(broker, 0, r.logged(), middleware.KeepOrder(byOrder), middleware.RejectStale(byOrder, byVersion))
		broker.Send(event("a1", "order_id", "a"), event("a2", "order_id", "a", "version", "2"))
		broker.AwaitAcks(r)
		corrected := event("a1", "order_id", "a", "version", "1")
		broker.Send(event("b1", "order_id", "b", "version", "1"), corrected, corrected.Copy())
		broker.AwaitAcks(r)
		r.await(0, "SELECT COUNT(*) FROM held_messages")
		r.wantOrder("b1 a1 a2")
	})
}

func TestCorrectedResendOfASkippedMessageIsHeldVisibly(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.handle(effect, middleware.RejectStale(byOrder, byVersion))
		r.publish("orders", event("1", "order_id", "a"))
		plan := must(operate.Preview(r.Context(), r.store, operate.Skip, operate.Filter{Handler: "stock"}))(r)
		_, _, err := operate.Do(r.Context(), r.store, plan, "test", "no version")
		noError(r, err)
		r.publish("orders", event("1", "order_id", "a", "version", "1"))
		r.want(1, "SELECT COUNT(*) FROM held_messages WHERE error LIKE '%resent%'")
		r.want(0, "SELECT COUNT(*) FROM skipped_messages")
		r.retryAll()
		r.await(1, "SELECT COUNT(*) FROM effects")
	})
}

// The version function has changed, not the message, so the copy corrects nothing.
func TestUnchangedCopyOfASkippedMessageStaysSkippedOnceItIsReadable(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	stop := r.handle(effect, middleware.RejectStale(byOrder, byVersion))
	original := event("1", "order_id", "a", "revision", "1")
	r.publish("orders", original.Copy())
	plan := must(operate.Preview(r.Context(), r.store, operate.Skip, operate.Filter{Handler: "stock"}))(r)
	_, _, err := operate.Do(r.Context(), r.store, plan, "test", "no version")
	noError(r, err)

	r.redeploy(stop)
	r.handle(effect, middleware.RejectStale(byOrder, ordering.VersionFromMetadata("revision")))
	r.publish("orders", original.Copy())
	redelivered := original.Copy()
	redelivered.Metadata.Set("_watermill_amqp_redelivered", "true") // as by watermill-amqp v3
	r.publish("orders", redelivered)
	r.want(1, "SELECT COUNT(*) FROM skipped_messages")
	r.want(0, "SELECT COUNT(*) FROM held_messages")
	r.want(0, "SELECT COUNT(*) FROM effects")
}

func TestHeldMessagePrefersAHandlerOfItsTopic(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	var charges atomic.Int32
	r.handle(func(*message.Message) error { charges.Add(1); return nil })
	r.redeploy(func() {})
	r.router.AddPlugin(deduplicate(r.store, byID))
	r.router.AddConsumerHandler("stock", "refunds", r.broker, returning(middleware.RetryAfter(errNotYet, time.Millisecond)))
	stop := r.run(r.router)
	r.publish("refunds", event("1"))
	r.await(1, "SELECT COUNT(*) FROM held_messages WHERE attempts > 2")
	if charges.Load() > 0 {
		t.Fatal("the refund has run in the other topic's handler")
	}
	stop() // From here on it looks as if the topic was renamed.
	r.await(0, "SELECT COUNT(*) FROM held_messages")
}

// Without the middleware, the messages of all tenants have the same key and payload.
func TestMessagesThatOnlyAFailingMiddlewareTellsApartAllTakeEffect(t *testing.T) {
	t.Parallel()
	onOne(t, func(r *rig) {
		var works atomic.Bool
		r.router.AddMiddleware(before(failsUntil(&works, "1", func(msg *message.Message) error {
			msg.Metadata.Set("event_id", msg.Metadata.Get("tenant")+"/1")
			return nil
		})))
		r.handle(effect, manualOnly)
		for _, tenants := range []string{"a a b b", "a c", "d"} {
			works.Store(false)
			for _, tenant := range strings.Fields(tenants) {
				r.publish("orders", event("1", "tenant", tenant))
			}
			works.Store(true)
			r.retryAll()
			r.await(0, "SELECT COUNT(*) FROM held_messages")
		}
		r.onlyEffects(4)
	})
}

// The held message has passed the middlewares, so its key is final, and other metadata does not make its copy new.
func TestCopyThatFailsInAMiddlewareIsNotHeldBesideAnOriginalThatHasPassed(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	var hasRefused atomic.Bool
	r.router.AddMiddleware(before(func(msg *message.Message) error {
		if msg.Metadata.Get("trace") == "copy" {
			hasRefused.Store(true)
			return errNotYet
		}
		return nil
	}))
	r.handle(returning(errNotYet), manualOnly)
	r.publish("orders", event("1", "trace", "original"), event("1", "trace", "copy"))
	if !hasRefused.Load() {
		t.Error("the copy has not failed in the middleware")
	}
	r.want(1, "SELECT COUNT(*) FROM held_messages")
}

func TestConnectionLostOnceInTheHandlerUsesNoAttempt(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		r := newRig(t, database)
		session, kill := "SELECT pg_backend_pid()", "SELECT pg_terminate_backend(%d)"
		if database.Driver.Dialect == sqldb.MySQL {
			session, kill = "SELECT CONNECTION_ID()", "KILL %d"
		}
		var lost atomic.Bool
		r.handle(func(msg *message.Message) error {
			if msg.Metadata.Get("event_id") == "once" && lost.Swap(true) {
				return effect(msg)
			}
			ctx := msg.Context()
			return access.Run(ctx, func(tx access.Session) error {
				var id int
				err := tx.QueryRowContext(ctx, session).Scan(&id)
				if err == nil {
					_, err = r.db.Exec(fmt.Sprintf(kill, id))
				}
				for err == nil { // The server ends the session a little later.
					_, err = tx.ExecContext(ctx, "SELECT 1")
				}
				return err
			})
		}, manualOnly)
		r.publish("orders", event("once"), event("always"))
		r.want(1, "SELECT COUNT(*) FROM effects WHERE id = 'once'")
		r.want(1, "SELECT COUNT(*) FROM held_messages")
	})
}
