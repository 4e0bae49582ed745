package recipes

import (
	"context"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/handlertest"
)

// bank charges once for each key. It refuses its first calls, or their responses are lost.
type bank struct {
	mu            sync.Mutex
	refusals      int
	lostResponses int
	receipts      map[string]string
}

func (b *bank) Charge(_ context.Context, order, key string) (string, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.refusals > 0 {
		b.refusals--
		return "", middleware.Permanent(errPlanned)
	}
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

// newBilling runs the charging handler on the plain middlewares, with two attempts for each message.
func newBilling(t *testing.T, provider *bank) (*service, *ledger.Ledger) {
	t.Helper()
	s := newService(t, createReceipts)
	handler, effects, err := newCharging(t.Context(), s.store(), s.database.Open(t), provider)
	testdb.NoError(t, err)
	retry := middleware.Retry(middleware.RetryPolicy{MaxAttempts: 2})
	s.router.AddMiddleware(
		must(middleware.NewFailureHandling(s.store(), s.publisher, s.subscriber, "poison", retry)),
		must(middleware.NewDeduplication(s.store(), eventID)),
	)
	s.handle("billing", handler)
	s.run()
	return s, effects
}

func TestRefusedChargeIsMadeAgainOnlyAfterItsRecordIsDeleted(t *testing.T) {
	t.Parallel()
	provider := &bank{refusals: 1, receipts: map[string]string{}}
	s, _ := newBilling(t, provider)
	s.deliver("billing", event("1", "7"), event("1", "7"))
	s.awaitPublished("poison", 2)
	provider.wantCharges(t, 0)

	var key string
	testdb.NoError(t, s.db.QueryRowContext(t.Context(), "SELECT idempotency_key FROM external_effects").Scan(&key))
	page := string(testdb.Must(os.ReadFile("../../docs/guides/effects.md"))(t))
	statement := regexp.MustCompile("DELETE FROM external_effects[^`]*").FindString(page)
	testdb.Exec(t, s.db, strings.Replace(statement, "KEY", key, 1))
	s.deliver("billing", event("1", "7"), event("1", "7"))
	s.await("paid-7", selectReceipts)
	provider.wantCharges(t, 1)
}

func TestPoisonedChargeIsResolvedAndThenRequeued(t *testing.T) {
	t.Parallel()
	provider := &bank{lostResponses: 100, receipts: map[string]string{}}
	s, effects := newBilling(t, provider)
	s.deliver("billing", event("1", "7"))
	testdb.Exec(t, s.db, "UPDATE external_effects SET first_tried_at = now() - interval '2 days'") // past the key's window
	s.deliver("billing", event("1", "7"))
	s.awaitPublished("poison", 2)

	testdb.NoError(t, resolveCharges(t.Context(), effects, provider))
	s.deliver("billing", event("1", "7"))
	s.await("paid-7", selectReceipts) // The bank still loses every response, so this is the recorded result.
}

func TestHandlertestRunsAHandlerThatUsesTheLedger(t *testing.T) {
	t.Parallel()
	s := newService(t, createReceipts)
	handler, _, err := newCharging(t.Context(), s.store(), s.database.Open(t), &bank{receipts: map[string]string{}})
	testdb.NoError(t, err)
	handlertest.Test(t, s.db, handler, func() *message.Message { return event("", "7") }, "SELECT COUNT(*) FROM receipts")
}
