package recipes

import (
	"context"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// This test is not parallel, because the recipe logs errors to the default logger, which [service.setUp] replaces.
func TestTopUpIsCreditedOnceForEachKeyOfAnAccount(t *testing.T) {
	db := testdb.Open(t, testdb.PGX)
	testdb.Exec(t, db, "CREATE TABLE top_ups (account text NOT NULL, cents bigint NOT NULL CONSTRAINT ceiling CHECK (cents < 1000))")
	var isDown, failsAtCommit atomic.Bool
	flaky := testdb.Hook(t, db, func(_ context.Context, e sqlhook.Event) error {
		if e.Step == sqlhook.CommitDone && failsAtCommit.Swap(false) {
			isDown.Store(true)
		}
		if isDown.Load() {
			return sqlhook.ErrCut
		}
		return nil
	})
	mux := http.NewServeMux()
	mux.Handle("POST /accounts/{account}/top-ups", topUp(testdb.Must(deduplicator.Open(t.Context(), flaky))(t)))
	want := func(status, total int, account, key, cents string) {
		t.Helper()
		response := httptest.NewRecorder()
		request := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/accounts/"+account+"/top-ups?cents="+cents, nil)
		request.Header.Set("Idempotency-Key", key)
		mux.ServeHTTP(response, request)
		require.Equal(t, status, response.Code, response.Body.String())
		require.Equal(t, total, testdb.Count(t, db, "SELECT COALESCE(SUM(cents), 0) FROM top_ups"))
	}

	want(http.StatusBadRequest, 0, "ann", "", "5")
	want(http.StatusBadRequest, 0, "ann", "k1", "-5")
	want(http.StatusNoContent, 5, "ann", "k1", "5")
	want(http.StatusNoContent, 5, "ann", "k1", "5")
	want(http.StatusUnprocessableEntity, 5, "ann", "k1", "6")
	want(http.StatusNoContent, 10, "bob", "k1", "5")

	want(http.StatusInternalServerError, 10, "ann", "k2", "1000")
	testdb.Exec(t, db, "ALTER TABLE top_ups DROP CONSTRAINT ceiling")
	want(http.StatusNoContent, 1010, "ann", "k2", "1000")

	isDown.Store(true)
	want(http.StatusServiceUnavailable, 1010, "ann", "k3", "1")
	isDown.Store(false)
	failsAtCommit.Store(true)
	want(http.StatusServiceUnavailable, 1011, "ann", "k3", "1")
	isDown.Store(false)
	want(http.StatusNoContent, 1011, "ann", "k3", "1")
}
