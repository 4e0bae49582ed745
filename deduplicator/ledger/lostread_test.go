package ledger_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestGetWithoutAResponseIsRepeatedOnlyWhereThatIsSafe(t *testing.T) {
	t.Parallel()
	k := newKit(t, testdb.Create(t, testdb.SQLite), ledger.Lease)
	for name, tt := range map[string]struct {
		effect      ledger.Effect
		isReachable bool
		requests    int32
		state       string
	}{
		"AskOperator":  {ledger.AskOperator("text"), true, 1, "unknown"},
		"RetryWithKey": {retried, true, 2, "planned"},
		"not sent":     {ledger.AskOperator("text"), false, 0, "planned"},
	} {
		var requests atomic.Int32
		gateway := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
			requests.Add(1)
			panic(http.ErrAbortHandler)
		}))
		if !tt.isReachable {
			gateway.Close()
		}
		client := &http.Client{Transport: &ledger.Transport{Base: gateway.Client().Transport}}
		for range 2 {
			_, err := ledger.Do(k.of(name), k.ledger, tt.effect, nil, func(ctx context.Context, _ string) (string, error) {
				return send(ctx, client, http.MethodGet, gateway.URL+"/send?key=s3cr3t", "")
			})
			assert.NotContains(t, fmt.Sprint(err), "s3cr3t")
		}
		gateway.Close()
		assert.Equal(t, tt.requests, requests.Load(), name)
		assert.Equal(t, tt.state, k.state(name), name)
	}
	testdb.Want(t, k.db, 3, "SELECT COUNT(*) FROM external_effects WHERE error LIKE '%http://127.0.0.1%' AND error NOT LIKE '%s3cr3t%'")
}
