package ledger_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// These stand among HTTP statuses.
const (
	lostResponse = -1
	cutBody      = -2
)

// respondInTurn returns the URL of a server that gives one of the responses to each request.
func respondInTurn(t *testing.T, statuses ...int) string {
	var requests atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Connection", "close") // On a reused connection, net/http would retry by itself.
		switch status := statuses[requests.Add(1)-1]; status {
		case lostResponse:
			panic(http.ErrAbortHandler)
		case cutBody:
			w.Header().Set("Content-Length", "10")
			_, _ = io.WriteString(w, "half")
		default:
			w.WriteHeader(status)
		}
	}))
	t.Cleanup(server.Close)
	return server.URL
}

func TestClientsOwnRetryCannotHideAnEffect(t *testing.T) {
	t.Parallel()
	k := newKit(t, testdb.Create(t, testdb.SQLite), ledger.Lease)
	for _, c := range []struct {
		statuses            []int
		withKey, withoutKey string
	}{
		{[]int{lostResponse, 429}, "unknown", "unknown"},
		{[]int{lostResponse, 429, 429}, "unknown", "unknown"},
		{[]int{cutBody, 429}, "unknown", "unknown"},
		{[]int{504, 429}, "unknown", "unknown"},
		{[]int{lostResponse}, "unknown", "planned"},
		{[]int{503, 429}, "unknown", "planned"},
		{[]int{lostResponse, 403}, "unknown", "unknown"},
		{[]int{lostResponse, 402}, "failed", "unknown"},
		{[]int{200, 400, 402}, "unknown", "unknown"}, // The permanent error may come from the 400.
		{[]int{429, 403}, "failed", "failed"},
		{[]int{lostResponse, 200}, "unknown", "unknown"},      // Some APIs send their errors with status 200.
		{[]int{lostResponse, 200, 429}, "unknown", "unknown"}, // Some have one URL for logins and charges.
		{[]int{504, 200, 403}, "unknown", "unknown"},
		{[]int{429, 429}, "planned", "planned"},
		{[]int{503, 503}, "planned", "planned"},
		{[]int{200, 429}, "unknown", "unknown"}, // The first request may have been a charge.
		{[]int{200, 307}, "unknown", "unknown"}, // Without a Location, the client cannot follow it.
	} {
		for i, effect := range []ledger.Effect{retried, emailed} {
			id, url := fmt.Sprint(c.statuses, i), respondInTurn(t, c.statuses...)
			_, err := ledger.Do(k.of(id), k.ledger, effect, nil, func(ctx context.Context, key string) (string, error) {
				for range c.statuses {
					_, _ = send(ctx, client, http.MethodPost, url, key)
				}
				if last := c.statuses[len(c.statuses)-1]; last == 402 || last == 403 {
					return "", middleware.Permanent(errProvider)
				}
				return "", ledger.ErrNotDone
			})
			require.Error(t, err)
			equal(t, id, k.state(id), []string{c.withKey, c.withoutKey}[i])
		}
	}
}

// On a reused connection, net/http repeats a request that has a key, and shows the program only the second response.
func TestRetryOfNetHTTPCannotHideAnEffect(t *testing.T) {
	t.Parallel()
	k := newKit(t, testdb.Create(t, testdb.SQLite), ledger.Lease)
	var posts atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodPost {
			return
		}
		if posts.Add(1) == 1 {
			panic(http.ErrAbortHandler) // The provider has charged, and its response is lost.
		}
		w.WriteHeader(http.StatusTooManyRequests)
	}))
	t.Cleanup(server.Close)
	base := &http.Transport{MaxConnsPerHost: 1}
	keepsAlive := &http.Client{Transport: &ledger.Transport{Base: base}}
	t.Cleanup(base.CloseIdleConnections)
	// On a busy machine, net/http does not keep every connection.
	wait.Until(t, "an idle connection", func() (isKept bool) {
		const noKey = ""
		trace := &httptrace.ClientTrace{PutIdleConn: func(err error) { isKept = err == nil }}
		must(send(httptrace.WithClientTrace(t.Context(), trace), keepsAlive, http.MethodGet, server.URL, noKey))(t)
		return isKept
	})

	_, err := ledger.Do(k.of("m"), k.ledger, retried, nil, func(ctx context.Context, key string) (string, error) {
		_, _ = send(ctx, keepsAlive, http.MethodPost, server.URL, key)
		return "", ledger.ErrNotDone
	})
	require.Error(t, err)
	equal(t, "requests", posts.Load(), int32(2))
	equal(t, "state", k.state("m"), "unknown")
}

// Some SDKs drain a body that they have already read and closed, which net/http answers with an error.
func TestReadAfterTheEndOfABodyRaisesNoDoubt(t *testing.T) {
	t.Parallel()
	k := newKit(t, testdb.Create(t, testdb.SQLite), ledger.Lease)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"error": "no such recipient"}`)
	}))
	t.Cleanup(server.Close)
	_, err := ledger.Do(k.of("m"), k.ledger, emailed, nil, func(ctx context.Context, _ string) (string, error) {
		res := must(client.Do(must(http.NewRequestWithContext(ctx, http.MethodPost, server.URL, http.NoBody))(t)))(t) //nolint:bodyclose // It is closed below.
		must(io.ReadAll(res.Body))(t)
		require.NoError(t, res.Body.Close())
		_, err := io.Copy(io.Discard, res.Body)
		require.Error(t, err)
		return "", middleware.Permanent(errProvider)
	})
	require.ErrorIs(t, err, ledger.ErrFailed)
}

var errRateLimit = fmt.Errorf("%w: %w: 429", deduplicator.ErrUnavailable, ledger.ErrNotDone)

func TestLastingRateLimitOnASecondRequestDoesNotRepeatTheFirst(t *testing.T) {
	t.Parallel()
	k := newKit(t, testdb.Create(t, testdb.SQLite), ledger.Lease)
	limited := respondInTurn(t, slices.Repeat([]int{http.StatusTooManyRequests}, 50)...)
	for range 50 {
		_, err := ledger.Do(k.of("m"), k.ledger, emailed, nil, func(ctx context.Context, key string) (string, error) {
			must(k.provider.charge(ctx, key))(t)
			must(send(ctx, client, http.MethodPost, limited, key+"-capture"))(t)
			return "", errRateLimit
		})
		equal(t, "verdict", verdict(err), "needs a person")
		require.ErrorContains(t, err, "one of the call's requests may have taken effect")
	}
	_, payments := k.provider.count()
	equal(t, "payments", payments, 1)
}

// An errgroup returns its first error, and cancels the other requests, which the provider may already have executed.
func TestRateLimitOnAParallelRequestDoesNotDenyTheCancelledOnes(t *testing.T) {
	t.Parallel()
	const requests = 16
	k := newKit(t, testdb.Create(t, testdb.SQLite), ledger.Lease)
	for _, waitsForAll := range []bool{true, false} {
		var executed atomic.Int32
		var running sync.WaitGroup
		slow := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			executed.Add(1)
			<-r.Context().Done()
		}))
		t.Cleanup(slow.Close)
		_, err := ledger.Do(k.of(fmt.Sprint(waitsForAll)), k.ledger, emailed, nil, func(ctx context.Context, key string) (string, error) {
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			for range requests {
				running.Go(func() { _, _ = send(ctx, client, http.MethodPost, slow.URL, key) })
			}
			wait.Until(t, "all requests to reach the provider", func() bool { return executed.Load() == requests })
			must(send(ctx, client, http.MethodPost, respondInTurn(t, http.StatusTooManyRequests), key))(t)
			if waitsForAll {
				cancel()
				running.Wait()
			}
			return "", errRateLimit
		})
		running.Wait()
		equal(t, "verdict", verdict(err), "needs a person")
	}
}
