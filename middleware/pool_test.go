package middleware_test

import (
	"database/sql"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestPoolThatKeepsClosingIdleConnectionsGetsOneWarning(t *testing.T) {
	t.Parallel()
	const size = 8
	for name, c := range map[string]struct {
		driver          testdb.Driver
		idle            int
		pause, lifetime time.Duration
		isPlugin        bool
		warnings        int
	}{
		"default":           {driver: testdb.PGX, idle: 2, warnings: 1},
		"plugin":            {driver: testdb.PGX, idle: 2, isPlugin: true, warnings: 1},
		"all are kept":      {driver: testdb.PGX, idle: size},
		"short lifetime":    {driver: testdb.PGX, idle: size, pause: 100 * time.Millisecond, lifetime: time.Millisecond},
		"pool below":        {driver: testdb.PGX, idle: 0},
		"occasional bursts": {driver: testdb.PGX, idle: 2, pause: 5 * time.Second},
		"SQLite":            {driver: testdb.SQLite, idle: 2},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, c.driver)
			synctest.Test(t, func(t *testing.T) {
				r := asPlain(newRig(t, database))
				r.db.SetMaxOpenConns(size)
				r.db.SetMaxIdleConns(size)
				db := sql.OpenDB(sqlhook.Borrow(r.db)) // It spares the server the reconnects.
				t.Cleanup(func() { noError(t, db.Close()) })
				db.SetMaxOpenConns(size)
				db.SetMaxIdleConns(c.idle)
				db.SetConnMaxLifetime(c.lifetime)
				r.open(db)
				nothing := func(*message.Message) error { return nil }
				if c.isPlugin {
					r.router.AddPlugin(deduplicate(r.store, byID, middleware.Logger(r.log)))
					r.consume(nothing)
				} else {
					r.consume(nothing, r.deduplication())
				}
				for i := range 200 {
					useAtOnce(t, db, size-2)
					r.deliverAndWantAck(event(fmt.Sprint(i)))
					time.Sleep(c.pause)
				}
				wantEqual(t, c.warnings, r.countWarnings("SetMaxIdleConns"))
			})
		})
	}
}

// useAtOnce takes n connections, and then returns them all, as a burst of messages does.
func useAtOnce(t *testing.T, db *sql.DB, n int) {
	t.Helper()
	for range n {
		conn := must(db.Conn(t.Context()))(t)
		defer func() { noError(t, conn.Close()) }()
	}
}

func TestTimeoutsInTheQueueForATransactionGetOneWarning(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		duration time.Duration
		warnings int
	}{
		"slow handlers":        {duration: 900 * time.Millisecond, warnings: 1},
		"a queue that is fast": {duration: 100 * time.Millisecond},
		"all handlers hang":    {duration: time.Hour},
	} {
		t.Run(name, func(t *testing.T) {
			inBothModes(t, func(r *plainRig, protect func(deduplicator.KeyFunc)) {
				r.open(r.db, deduplicator.MaxTransactions(1))
				protect(byID)
				end := time.Now().Add(12 * time.Second)
				for i := range 16 {
					broker := aheadtest.NewSingleShard()
					broker.Timeout = 5 * time.Second
					time.AfterFunc(time.Second, func() { broker.Send(event("a"), event("b")) }) // when all have started
					handle := func(msg *message.Message) error {
						async.Pause(msg.Context(), min(c.duration, time.Until(end)))
						return msg.Context().Err()
					}
					r.router.AddConsumerHandler(fmt.Sprint(i, "-handler"), "orders", broker, handle)
				}
				r.run(r.router)
				time.Sleep(time.Until(end) - time.Millisecond)
				wantEqual(r, c.warnings, r.countWarnings("because they queue"))
			})
		})
	}
}
