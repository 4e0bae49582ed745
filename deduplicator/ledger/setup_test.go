package ledger_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"reflect"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
)

// patience is for what must happen.
const patience = 2 * time.Minute

func await(t *testing.T, event <-chan struct{}) {
	t.Helper()
	select {
	case <-event:
	case <-time.After(patience):
		t.Fatal("nothing happens")
	}
}

// kit is a store and a ledger with a pool of its own; on SQLite, a file.
type kit struct {
	testing.TB
	databases [2]*testdb.Database // of the store and of the ledger
	storeDB   *sql.DB
	db        *sql.DB // of the ledger
	store     *deduplicator.Store
	ledger    *ledger.Ledger
	provider  *provider

	inventsKeys bool // A worker process sends its request under a key of its own.

	mu       sync.Mutex // guards contexts
	contexts map[string]context.Context
}

// each runs test on each kind of database, in parallel.
func each(t *testing.T, test func(t *testing.T, k *kit)) {
	t.Helper()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) { test(t, newKit(t, database, ledger.Lease)) })
}

// onOne is [each] for a test whose behaviour does not depend on the dialect. The short form takes one kind of database.
func onOne(t *testing.T, test func(t *testing.T, k *kit)) {
	t.Helper()
	testdb.On(t, testdb.OneOf(t, testdb.Servers), func(t *testing.T, database *testdb.Database) {
		test(t, newKit(t, database, ledger.Lease))
	})
}

func newKit(t testing.TB, database *testdb.Database, lease time.Duration, opts ...deduplicator.Option) *kit {
	t.Helper()
	k := &kit{TB: t, provider: newProvider(t), contexts: map[string]context.Context{}}
	k.databases = [2]*testdb.Database{database, database}
	if database.Driver.Dialect == sqldb.SQLite {
		k.databases[1] = testdb.Create(t, database.Driver)
	}
	k.storeDB, k.db = k.databases[0].Open(t), k.databases[1].Open(t)
	k.store = teststore.Open(t, k.storeDB, opts...)
	k.ledger = must(ledger.Open(t.Context(), k.store, k.db, lease))(t)
	return k
}

func must[V any](value V, err error) func(t testing.TB) V { return testdb.Must(value, err) }

var noError = testdb.NoError

func equal(t testing.TB, what string, got, want any) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

// billing is the handler of all messages here.
const billing = "billing"

// of returns a context of a message, whose transaction is over.
func (k *kit) of(message string) context.Context {
	k.Helper()
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.contexts[message] == nil {
		over := errors.New("over")
		if err := k.handle(message, func(ctx context.Context) error { k.contexts[message] = ctx; return over }); !errors.Is(err, over) {
			k.Fatalf("message %s: %v", message, err)
		}
	}
	return k.contexts[message]
}

// handle runs a handler as the middleware does.
func (k *kit) handle(message string, handler func(ctx context.Context) error) error {
	_, err := core.StoreOf(k.store).Process(k.Context(), core.Claim{Handler: billing, Key: message, Published: time.Now()},
		func(ctx context.Context, _ *core.Tx) error { return handler(ctx) })
	return err
}

// charge runs the effect of a message against the provider.
func (k *kit) charge(message string, effect ledger.Effect) (string, error) {
	return ledger.Do(k.of(message), k.ledger, effect, 100, k.provider.charge)
}

// do runs an effect whose call returns as it is told, and reports whether it was called.
func (k *kit) do(message string, effect ledger.Effect, result int, failure error) (called bool, got int, err error) {
	got, err = ledger.Do(k.of(message), k.ledger, effect, nil, func(context.Context, string) (int, error) {
		called = true
		return result, failure
	})
	return called, got, err
}

// verdict is what an error says about its message.
func verdict(err error) string {
	var e interface {
		EffectUnknown() bool
		Permanent() bool
	}
	marked := errors.As(err, &e)
	switch {
	case err == nil:
		return "ok"
	case !marked:
		return err.Error()
	case errors.Is(err, deduplicator.ErrUnavailable) && !e.Permanent():
		return "waits"
	case errors.Is(err, ledger.ErrNotDone) && !e.Permanent():
		return "not done"
	case errors.Is(err, ledger.ErrFailed) && e.Permanent() && !e.EffectUnknown():
		return "failed"
	case e.EffectUnknown() && e.Permanent():
		return "needs a person"
	case e.Permanent():
		return "mistake"
	}
	return "unknown"
}

// later lets time pass for all effects: it moves what is stored instead of the clock.
func (k *kit) later(d time.Duration) {
	k.Helper()
	column := func(name string) string {
		switch k.databases[1].Driver.Dialect {
		case sqldb.PostgreSQL: // Citus needs the subquery.
			return fmt.Sprintf("%[1]s = (SELECT %[1]s - %[2]d * interval '1 microsecond')", name, d.Microseconds())
		case sqldb.MySQL:
			return fmt.Sprintf("%[1]s = %[1]s - INTERVAL %[2]d MICROSECOND", name, d.Microseconds())
		}
		return fmt.Sprintf("%[1]s = strftime('%%Y-%%m-%%d %%H:%%M:%%f', %[1]s, '-%.3[2]f seconds')", name, d.Seconds())
	}
	must(k.db.ExecContext(k.Context(), "UPDATE external_effects SET "+column("lease_until")+", "+column("first_tried_at")))(k)
}

// state is what is durable of the effect of a message: "" if nothing is.
func (k *kit) state(message string) (state string) {
	k.Helper()
	err := k.db.QueryRowContext(k.Context(), "SELECT state FROM external_effects WHERE message_key = '"+message+"'").Scan(&state)
	if err != nil && !errors.Is(err, sql.ErrNoRows) {
		k.Fatal(err)
	}
	return state
}

// unknown are the messages whose effects are listed for a person.
func (k *kit) unknown() (messages []string) {
	k.Helper()
	for _, u := range must(k.ledger.Unknown(k.Context(), 1000))(k) {
		messages = append(messages, u.MessageKey)
	}
	return messages
}

// operator looks up what is listed.
func (k *kit) operator() {
	k.Helper()
	listed := must(k.ledger.Unknown(k.Context(), 10))(k)
	equal(k, "listed", len(listed), 1)
	result, done, err := k.provider.ask(k.Context(), listed[0].Key)
	if err == nil {
		err = k.ledger.Resolve(k.Context(), listed[0], result, done)
	}
	// On SQLite a paused worker locks the held messages as well.
	if err != nil && !strings.Contains(err.Error(), "the effect is resolved") {
		k.Fatal(err)
	}
}

// provider takes payments. It knows requests by their keys if it has any.
type provider struct {
	url string

	mu        sync.Mutex // guards what follows
	keys      bool
	calls     int            // requests that arrived
	charged   map[string]int // payments by key
	onArrival func()         // of a request, before anything is done
	onDone    func()         // before the response
	lose      bool           // responses
}

func newProvider(t testing.TB) *provider {
	t.Helper()
	p := &provider{charged: make(map[string]int)}
	server := httptest.NewServer(p)
	t.Cleanup(server.Close)
	p.url = server.URL
	return p
}

func (p *provider) set(change func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	change()
}

func (p *provider) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	key := r.Header.Get("Idempotency-Key")
	if r.Method == http.MethodGet {
		p.set(func() { _, _ = fmt.Fprint(w, p.charged[key]) })
		return
	}
	var onArrival, onDone func()
	var lose bool
	p.set(func() {
		p.calls++
		onArrival, onDone, lose = p.onArrival, p.onDone, p.lose
	})
	if onArrival != nil {
		onArrival()
	}
	p.set(func() {
		if !p.keys || p.charged[key] == 0 {
			p.charged[key]++
		}
	})
	if onDone != nil {
		onDone()
	}
	if lose {
		panic(http.ErrAbortHandler)
	}
	_, _ = fmt.Fprint(w, "receipt of "+key)
}

// count returns how many requests arrived and how many payments there are.
func (p *provider) count() (calls, payments int) {
	p.set(func() {
		calls = p.calls
		for _, n := range p.charged {
			payments += n
		}
	})
	return calls, payments
}

var client = &http.Client{Transport: &ledger.Transport{Base: &http.Transport{DisableKeepAlives: true}}}

func (p *provider) charge(ctx context.Context, _ string) (string, error) {
	return send(ctx, client, http.MethodPost, p.url, "")
}

func send(ctx context.Context, client *http.Client, method, url, key string) (string, error) {
	request, err := http.NewRequestWithContext(ctx, method, url, http.NoBody)
	if err != nil {
		return "", err
	}
	if key != "" {
		request.Header.Set("Idempotency-Key", key)
	}
	response, err := client.Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close() //nolint:errcheck // all of it was read
	body, err := io.ReadAll(response.Body)
	return string(body), err
}

// ask is what AskProvider and a person do.
func (p *provider) ask(ctx context.Context, key string) (result any, done bool, err error) {
	payments, err := send(ctx, client, http.MethodGet, p.url, key)
	return "receipt of " + key, payments != "0", err
}
