package ledger_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestResolvedMessageIsRetriedAheadOfTheBacklog(t *testing.T) {
	t.Parallel()
	each(t, func(t *testing.T, k *kit) {
		store := core.StoreOf(k.store)
		hold := func(key string, reason heldstore.Reason) {
			h := heldstore.Message{Reason: reason, Message: message.NewMessage(key, nil)}
			noError(t, store.HoldMessage(t.Context(), core.Claim{Handler: billing, Key: key}, h, 0))
		}
		for i := range 5 {
			hold(fmt.Sprint("backlog ", i), heldstore.Failed)
		}
		_, _, err := k.do("paid", ledger.AskOperator("charge"), 0, errProvider)
		equal(t, "verdict", verdict(err), "needs a person")
		hold("paid", heldstore.Unknown)
		hold("unresolved", heldstore.Unknown)

		unknown := must(k.ledger.Unknown(t.Context(), 1))(t)
		noError(t, k.ledger.Resolve(t.Context(), unknown[0], 8, true))

		due := must(store.Held().NewDueScanner(billing).Next(t.Context(), 10, nil))(t)
		equal(t, "due messages", len(due), 6)
		equal(t, "first due message", due[0].Key, "paid")
		equal(t, "is a manual retry", due[0].Manual, true)
	})
}

func TestDecisionOnAnOldCallOutlastsCleaning(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		k := newKit(t, database, ledger.Lease, deduplicator.Retention(48*time.Hour))
		_, _, _ = k.do("m", retried, 0, errProvider)
		k.later(100 * time.Hour)
		noError(t, k.ledger.Resolve(t.Context(), must(k.ledger.Unknown(t.Context(), 1))(t)[0], 8, true))
		must(k.store.Clean(t.Context(), billing))(t)
		equal(t, "state", k.state("m"), "succeeded")
	})
}

func TestResolveReplacesOnlyAResultThatTheHandlerCannotDecode(t *testing.T) {
	t.Parallel()
	each(t, func(t *testing.T, k *kit) {
		_, _, _ = k.do("m", retried, 0, errProvider)
		listed := must(k.ledger.Unknown(t.Context(), 1))(t)[0]
		noError(t, k.ledger.Resolve(t.Context(), listed, "eight", true))
		_, _, err := k.do("m", retried, 0, nil)
		equal(t, "verdict", verdict(err), "mistake")
		require.Error(t, k.ledger.Resolve(t.Context(), listed, nil, false), "it has taken place")
		noError(t, k.ledger.Resolve(t.Context(), listed, 8, true))
		require.Error(t, k.ledger.Resolve(t.Context(), listed, 9, true), "a late decision changes nothing")
		_, got, err := k.do("m", retried, 0, nil)
		noError(t, err)
		equal(t, "result", got, 8)
	})
}
