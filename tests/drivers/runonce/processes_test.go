//go:build unix

// Package runonce_test sends concurrent requests with one key to two processes.
package runonce_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

func TestMain(m *testing.M) {
	child.Main(serve)
	m.Run()
}

const requestsEach = 25

// The lines that a server reports, after its URL.
const (
	allArrived = "all requests have arrived"
	wasCut     = "a commit was cut"
)

// server is the settings of a process.
type server struct {
	Driver, DSN string
	Retention   time.Duration
	CutsAt      sqlhook.Step // The first commit of a request loses its connection at this step.
}

// serve holds all requests back until it gets one for "/start". It responds with the result of RunOnce.
func serve(settings []byte, report func(line string)) error {
	var s server
	if err := json.Unmarshal(settings, &s); err != nil {
		return err
	}
	pool, err := sql.Open(s.Driver, s.DSN)
	if err != nil {
		return err
	}
	var isArmed atomic.Bool
	db := sql.OpenDB(sqlhook.Wrap(sqlhook.Borrow(pool), func(_ context.Context, e sqlhook.Event) error {
		if e.Step == s.CutsAt && isArmed.Swap(false) {
			report(wasCut)
			return sqlhook.ErrCut
		}
		return nil
	}))
	db.SetMaxOpenConns(testdb.PoolSize)
	db.SetMaxIdleConns(testdb.PoolSize)
	options := stores.OptionsFor(s.Driver)
	if s.Retention > 0 {
		options = append(options, deduplicator.Retention(s.Retention))
	}
	store, err := deduplicator.Open(context.Background(), db, options...)
	if err != nil {
		return err
	}
	isArmed.Store(true)

	var arrivals atomic.Int32
	mux, start := http.NewServeMux(), make(chan struct{})
	mux.HandleFunc("/start", func(http.ResponseWriter, *http.Request) { close(start) })
	mux.HandleFunc("/top-ups/{key}", func(w http.ResponseWriter, r *http.Request) {
		if arrivals.Add(1) == requestsEach {
			report(allArrived)
		}
		<-start
		ran, err := middleware.RunOnce(r.Context(), store, "top-up", r.PathValue("key"), []byte("5"), creditSlowly)
		switch {
		case errors.Is(err, deduplicator.ErrUnavailable):
			_, _ = fmt.Fprint(w, "unavailable")
		case err != nil:
			_, _ = fmt.Fprint(w, err)
		default:
			_, _ = fmt.Fprint(w, ran)
		}
	})
	report(httptest.NewServer(mux).URL)
	return nil
}

// creditSlowly keeps its transaction open for long enough that the other requests meet it.
func creditSlowly(ctx context.Context) error {
	_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO top_ups VALUES (5)")
	time.Sleep(100 * time.Millisecond)
	return err
}

// post returns the response's body. Like any client, it repeats the request while the database is unavailable.
func post(t *testing.T, url string) string {
	client := http.Client{Timeout: wait.Limit()}
	for deadline := time.Now().Add(wait.Limit()); ; {
		response, err := client.Post(url, "", nil)
		if !assert.NoError(t, err) {
			return ""
		}
		body, err := io.ReadAll(response.Body)
		assert.NoError(t, errors.Join(err, response.Body.Close()))
		if string(body) != "unavailable" || time.Now().After(deadline) {
			return string(body)
		}
	}
}

func TestFiftyConcurrentRequestsOverTwoProcessesTakeEffectOnce(t *testing.T) {
	for name, c := range map[string]struct {
		server
		responses map[string]int
	}{
		"healthy":         {server{}, map[string]int{"true": 1, "false": 49}},
		"under Retention": {server{Retention: time.Hour}, map[string]int{"true": 1, "false": 49}},
		"lost COMMIT":     {server{CutsAt: sqlhook.Commit}, map[string]int{"true": 1, "false": 49}},
		"lost reply":      {server{CutsAt: sqlhook.CommitDone}, map[string]int{"false": 50}},
	} {
		t.Run(name, func(t *testing.T) {
			testdb.Each(t, func(t *testing.T, database *testdb.Database) {
				db, settings := database.Open(t), c.server
				settings.Driver, settings.DSN = database.Driver.Name, database.DSN
				testdb.Exec(t, db, "CREATE TABLE top_ups (cents integer NOT NULL)")
				responses, reports := race(t, settings)
				assert.Equal(t, c.responses, responses)
				assert.Equal(t, c.CutsAt != "", slices.Contains(reports, wasCut))
				testdb.Want(t, db, 1, "SELECT COUNT(*) FROM top_ups")
			})
		})
	}
}

// race releases the requests of two processes at once. It counts the responses, and returns what the processes report.
func race(t *testing.T, settings server) (responses map[string]int, reports []string) {
	var mu sync.Mutex
	var requests sync.WaitGroup
	var processes []*child.Process
	responses = map[string]int{}
	t.Cleanup(requests.Wait)
	for range 2 {
		process := child.Spawn(t, settings)
		t.Cleanup(process.Kill)
		process.Await("its URL", func(line string) bool { return strings.HasPrefix(line, "http://") })
		for range requestsEach {
			requests.Go(func() {
				body := post(t, process.Lines()[0]+"/top-ups/k1")
				mu.Lock()
				defer mu.Unlock()
				responses[body]++
			})
		}
		process.Await("all requests", func(line string) bool { return line == allArrived })
		processes = append(processes, process)
	}
	for _, process := range processes {
		requests.Go(func() { post(t, process.Lines()[0]+"/start") })
	}
	requests.Wait()
	for _, process := range processes {
		process.Kill()
		reports = append(reports, process.Lines()...)
	}
	return responses, reports
}
