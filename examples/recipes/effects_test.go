package recipes

import (
	"context"
	"sync"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// bank charges once for each key. The responses to its first calls are lost.
type bank struct {
	mu            sync.Mutex
	lostResponses int
	receipts      map[string]string
}

func (b *bank) Charge(_ context.Context, order, key string) (string, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.receipts[key] = "paid-" + order
	if b.lostResponses > 0 {
		b.lostResponses--
		return "", context.DeadlineExceeded
	}
	return b.receipts[key], nil
}

func (b *bank) Receipt(_ context.Context, key string) (string, bool, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	receipt, happened := b.receipts[key]
	return receipt, happened, nil
}

func (b *bank) wantCharges(t *testing.T, want int) {
	t.Helper()
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.receipts) != want {
		t.Errorf("the charges are %v, want %d", b.receipts, want)
	}
}

const (
	createReceipts = "CREATE TABLE receipts (order_id text, receipt text)"
	selectReceipts = "SELECT string_agg(receipt, ' ' ORDER BY order_id) FROM receipts"
)

func TestEachEventIsChargedOnceDespiteATimeoutAndAFailure(t *testing.T) {
	t.Parallel()
	inEachMode(t, func(t *testing.T, protect protection) {
		s, provider := newService(t, createReceipts), &bank{lostResponses: 2, receipts: map[string]string{}}
		protect(s, eventID)
		handler, _, err := newCharging(t.Context(), s.store(), s.database.Open(t), provider)
		testdb.NoError(t, err)
		s.handle("billing", failingOnce(handler))
		s.run()
		s.deliver("billing", event("1", "7"), event("1", "7"), event("2", "7"), event("3", "8"))
		s.await("paid-7 paid-7 paid-8", selectReceipts)
		provider.wantCharges(t, 3)
	})
}

func TestUnknownChargeIsResolvedByAskingTheProvider(t *testing.T) {
	t.Parallel()
	s, provider := newService(t, createReceipts), &bank{lostResponses: 100, receipts: map[string]string{}}
	handler, effects, err := newCharging(t.Context(), s.store(), s.database.Open(t), provider)
	testdb.NoError(t, err)
	testdb.NoError(t, resolveCharges(t.Context(), effects, provider))
	s.router.AddPlugin(middleware.Deduplicate(s.store(), eventID, middleware.Retry(middleware.RetryPolicy{ImmediateAttempts: 1})))
	s.handle("billing", handler)
	s.run()
	s.deliver("billing", event("1", "7"))

	testdb.Exec(t, s.db, "UPDATE external_effects SET first_tried_at = now() - interval '2 days'") // past the key's window
	s.awaitHeld("effect_unknown")
	testdb.NoError(t, resolveCharges(t.Context(), effects, provider))
	s.await("paid-7", selectReceipts)
	provider.wantCharges(t, 1)
}
