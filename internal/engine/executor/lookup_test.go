package executor

import (
	"context"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestLookupDoesNotWaitForTheSlotOfItsOwnChain(t *testing.T) {
	t.Parallel()
	db := pgxstore.OpenDB(*testdb.Must(pgx.ParseConfig(testdb.Create(t, testdb.PGX).DSN))(t))
	t.Cleanup(func() { _ = db.Close() })
	store := core.StoreOf(testdb.Must(deduplicator.Open(t.Context(), db, deduplicator.MaxTransactions(1)))(t))
	chain := store.NewChain(time.Hour) // Its opened transaction must not expire by itself.
	t.Cleanup(chain.Close)

	first, next := core.Claim{Handler: "stock", Key: "1"}, core.Claim{Handler: "stock", Key: "2"}
	_, err := chain.Process(core.NewLink(t.Context(), first), core.NewLink(t.Context(), next),
		func(context.Context, *core.Tx) error { return nil })
	require.NoError(t, err)

	e := &Executor{Policy: &Policy{Store: store}}
	e.lookups.streak.Store(streakOfReplay)
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	job := &Job{Input: &Input{}, Chain: chain, ctx: ctx, claim: next}
	e.lookUp(ctx, []*Job{job})
	require.NoError(t, ctx.Err(), "the look-up got no slot")
	require.Zero(t, e.lookups.streak.Load(), "the look-up of a new key ends the replay")
}
