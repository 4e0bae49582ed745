package membership_test

import (
	"context"
	"database/sql"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// When the database's clock was set back, as by a failover, an instance that had just ended
// looked alive until the clock was where it had been. Meanwhile nobody tried held messages again.
func TestClockThatIsSetBackKeepsNoInstanceAlive(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		store := open(t, db)
		exec(t, db, "INSERT INTO handler_reports (consumer_name, instance, process, service, topic, report)"+
			" VALUES ('stock', '0', 'ended', 'another', '', '{}')")
		exec(t, db, "INSERT INTO process_heartbeats (process, revision, seen_at) VALUES ('ended', 1, "+
			core.StoreOf(store).Database().Dialect.FromNow(18*24*time.Hour)+")")
		member := must(core.StoreOf(store).Join(t.Context(), "stock", "orders"))(t)
		defer member.Leave()
		if !member.IsLeader() {
			t.Error("it waits for an instance that has ended")
		}
	})
}

// A handler ended while its process was about to say that all its handlers are there. That brought its row back, and for
// ten minutes the other instances took it for one that a message had killed, and had no groups.
func TestLeaveDuringABeat(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, plain *sql.DB) {
		var armed, late atomic.Bool
		beating, left, done := make(chan struct{}), make(chan struct{}), make(chan struct{})
		db := testdb.Hook(t, plain, func(_ context.Context, e sqlhook.Event) error {
			switch {
			case !strings.HasPrefix(e.Query, "INSERT") || !strings.Contains(e.Query, "process_heartbeats"):
			case e.Step == sqlhook.Statement && armed.CompareAndSwap(true, false):
				close(beating)
				<-left
				late.Store(true)
			case e.Step == sqlhook.StatementDone && late.CompareAndSwap(true, false):
				close(done)
			}
			return nil
		})
		store := open(t, db)
		for _, handler := range []string{"stock", "mail"} {
			member := must(core.StoreOf(store).Join(t.Context(), handler, "orders"))(t)
			defer member.Leave()
			if handler == "mail" {
				armed.Store(true)
				wait.Receive(t, "a heartbeat to begin", beating)
				member.Leave()
				close(left)
			}
		}
		wait.Receive(t, "the late heartbeat to end", done)
		await(t, plain, 0, "SELECT COUNT(*) FROM handler_reports WHERE consumer_name = 'mail'")
	})
}
