package executor

import (
	"context"
	"database/sql"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
)

// ignoresWaits is a Reporter whose other methods must not be called.
type ignoresWaits struct{ Reporter }

func (ignoresWaits) Waits(error, time.Duration) {}

func TestMessageWithAnUnknownEffectCountsAsHeldOnlyOnceItIsStored(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		var isDown atomic.Bool
		store := testdb.Must(deduplicator.Open(t.Context(), testdb.Hook(t, db, func(context.Context, sqlhook.Event) error {
			if isDown.Load() {
				return sqlhook.ErrCut
			}
			return nil
		})))(t)
		e := &Executor{
			Policy: &Policy{Store: core.StoreOf(store), Extractors: Extractors{Key: deduplicator.FromUUID()}},
			Route:  routerbind.Route{Handler: "stock"}, Member: ignoresWaits{}, Logger: watermill.NopLogger{}, Grace: time.Second,
		}
		ctx, cancel := context.WithCancel(t.Context())
		msg := message.NewMessage("1", nil)
		job := e.NewJob(ctx, &Input{Message: msg}, msg)
		job.uncertain = newFailure(heldstore.Unknown, core.ErrTxEnded)
		execute := func() Status { return e.Execute(ctx, []*Job{job}, new(scheduler.Stats))[0].Status }
		cancel()

		isDown.Store(true)
		require.Equal(t, Interrupted, execute(), "the outage outlasts all tries")
		testdb.Want(t, db, 0, "SELECT COUNT(*) FROM held_messages")

		time.AfterFunc(persistence/2, func() { isDown.Store(false) })
		require.Equal(t, Held, execute(), "the outage ends in time")
		testdb.Want(t, db, 1, "SELECT COUNT(*) FROM held_messages")
	})
}
