package middleware_test

import (
	"database/sql"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const day = 24 * time.Hour

func keepFor(d time.Duration) deduplicator.Option {
	return deduplicator.Retention(d, func(*message.Message) (time.Time, error) { return time.Now(), nil })
}

func (r *rig) addOldKey(handler string, age time.Duration) {
	r.Helper()
	r.exec("INSERT INTO processed_messages (consumer_name, message_key, processed_at) VALUES ('" + handler + "', 'old', " +
		core.StoreOf(r.store).Database().Dialect.FromNow(-age) + ")")
}

// withVirtualClock runs a test on all tables and on two, in a database whose clock is virtual too.
func withVirtualClock(t *testing.T, name string, test func(r *plainRig)) {
	for tables, settings := range tableSettings {
		t.Run(name+tables, func(t *testing.T) {
			configureRigs(t, settings)
			virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
				r := asPlain(&rig{T: t, db: db})
				r.exec("CREATE TABLE effects (id text, n integer)")
				test(r)
			})
		})
	}
}

func TestOldKeysAreDeletedOnlyForTheHandlersOfTheirStore(t *testing.T) {
	t.Parallel()
	const oldKeys = "SELECT COUNT(*) FROM processed_messages WHERE message_key = 'old' AND consumer_name = "
	withVirtualClock(t, "", func(r *plainRig) {
		r.open(r.db, keepFor(30*day))
		payments := aheadtest.NewSingleShard()
		other := r.router.AddConsumerHandler("payments", "orders", payments, effect)
		other.AddMiddleware(r.deduplication())
		r.open(r.db, keepFor(day))
		r.addOldKey("stock", 10*day)
		r.addOldKey("payments", 10*day)
		r.router.AddPlugin(middleware.DeleteOldKeys(r.store))
		r.consume(effect, r.deduplication(middleware.ExceptHandlers("payments")))
		payments.Send(event("1"))
		r.deliverAndWantAck(event("1"))
		time.Sleep(5 * time.Second)
		r.want(0, oldKeys+"'stock'")

		other.Stop()
		r.addOldKey("stock", 10*day)
		time.Sleep(time.Minute)
		r.want(0, oldKeys+"'stock'")
		r.want(1, oldKeys+"'payments'")
		r.want(3, "SELECT COUNT(*) FROM processed_messages")
		wantEqual(r, 0, r.countWarnings("DeleteOldKeys"))

		noError(r, r.source.Close()) // The router closes by itself when its last handler has stopped.
		time.Sleep(time.Second)
		wantEqual(r, true, r.router.IsClosed())
		r.addOldKey("stock", 10*day)
		time.Sleep(2 * time.Minute)
		r.want(1, oldKeys+"'stock'")
	})
	wantErrorIs(t, middleware.DeleteOldKeys(nil)(newRouter(t)), deduplicator.ErrInvalidOption)
}

func TestOldKeysAreDeletedForEveryHandlerOfAStore(t *testing.T) {
	t.Parallel()
	withVirtualClock(t, "", func(r *plainRig) {
		r.open(r.db, keepFor(day))
		payments := aheadtest.NewSingleShard()
		r.router.AddConsumerHandler("payments", "orders", payments, effect)
		r.router.AddPlugin(middleware.DeleteOldKeys(r.store))
		r.consume(effect, r.deduplication())
		payments.Send(event("1"))
		payments.AwaitAcks(r)
		r.deliverAndWantAck(event("1"))
		for range 2 {
			r.addOldKey("stock", 2*day)
			r.addOldKey("payments", 2*day)
			time.Sleep(70 * time.Second)
			r.want(0, "SELECT COUNT(*) FROM processed_messages WHERE message_key = 'old'")
			r.want(2, "SELECT COUNT(*) FROM processed_messages")
		}
	})
}

func TestRetentionGetsAWarningOnlyIfNothingHasCleanedForDays(t *testing.T) {
	t.Parallel()
	for age, warnings := range map[time.Duration]int{3 * day: 0, 4 * day: 1} {
		withVirtualClock(t, age.String(), func(r *plainRig) {
			r.open(r.db, keepFor(day))
			r.addOldKey("stock", age)
			r.consume(effect, r.deduplication())
			r.deliverAndWantAck(event("1"), event("2"))
			wantEqual(r, warnings, r.countWarnings("DeleteOldKeys"))
		})
	}
}
