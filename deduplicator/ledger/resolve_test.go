package ledger_test

import (
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/heldstore"
)

func TestResolvedMessageIsRetriedAheadOfTheBacklog(t *testing.T) {
	t.Parallel()
	each(t, func(t *testing.T, k *kit) {
		store := core.EngineOf(k.store)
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
