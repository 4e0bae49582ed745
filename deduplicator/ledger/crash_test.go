//go:build unix

package ledger_test

import (
	"context"
	"crypto/rand"
	"database/sql"
	"encoding/json"
	"flag"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestMain(m *testing.M) {
	child.Main(runWorker)
	_ = flag.Set("test.parallel", "8") // The tests wait for databases, not for the CPU. The command line still overrides this.
	os.Exit(m.Run())
}

// point is a moment at which a worker process stops and waits.
type point string

const (
	beforeStarted point = "before started" // the ledger knows nothing yet
	started       point = "started"
	arrived       point = "arrived"  // at the provider, which has done nothing yet
	charged       point = "charged"  // by the provider, whose response is lost
	answered      point = "answered" // the call has returned
	recorded      point = "recorded"
	committed     point = "committed"
)

// kinds are what providers are like, with the effect for each.
var kinds = []struct {
	name   string
	keys   bool
	effect func(k *kit) ledger.Effect
}{
	{"knows keys", true, func(*kit) ledger.Effect { return ledger.RetryWithKey("charge", 24*time.Hour) }},
	{"can be asked", false, func(k *kit) ledger.Effect { return ledger.AskProvider("charge", k.provider.ask) }},
	{"neither", false, func(*kit) ledger.Effect { return ledger.AskOperator("charge") }},
}

// A worker is killed at each point, and its message is delivered again after the lease, and
// then, if a person must decide, after that has happened. In the end there is one payment,
// whatever the provider is like.
func TestKilledAtEachPointB102(t *testing.T) {
	t.Parallel()
	for i, kind := range kinds {
		for j, at := range []point{beforeStarted, started, arrived, charged, answered, recorded, committed} {
			for _, d := range testdb.InTurn(i+j, testdb.Servers) { // Each database meets each kind and each point.
				t.Run(d.Name+"/"+kind.name+"/"+string(at), func(t *testing.T) {
					t.Parallel()
					k := newKit(t, testdb.Create(t, d), ledger.Lease)
					k.provider.keys = kind.keys
					effect := kind.effect(k)
					k.die(t, at)

					k.later(ledger.Lease)
					err := k.deliver(effect)
					lost := slices.Contains([]point{arrived, charged, answered}, at)
					if kind.name == "neither" && (lost || at == started) {
						equal(t, "verdict", verdict(err), "needs a person")
						k.operator()
						err = k.deliver(effect)
					}
					equal(t, "verdict", verdict(err), "ok")
					equal(t, "unknown effects", len(k.unknown()), 0)
					calls, payments := k.provider.count()
					equal(t, "payments", payments, 1)
					equal(t, "called twice", calls == 2, kind.keys && lost) // with the same key
					equal(t, "state", k.state("order"), "succeeded")
				})
			}
		}
	}
}

func (p *provider) chargeUnderNewKey(ctx context.Context, _ string) (string, error) {
	return send(ctx, client, http.MethodPost, p.url, rand.Text())
}

func TestKilledWorkerThatInventsKeysChargesOnce(t *testing.T) {
	t.Parallel()
	for at, want := range map[point]string{started: "ok", arrived: "needs a person", answered: "needs a person"} {
		t.Run(string(at), func(t *testing.T) {
			t.Parallel()
			testdb.On(t, testdb.OneOf(t, testdb.Servers), func(t *testing.T, database *testdb.Database) {
				k := newKit(t, database, ledger.Lease)
				k.provider.keys, k.inventsKeys = true, true
				k.die(t, at)
				k.later(ledger.Lease)
				_, err := ledger.Do(k.of("order"), k.ledger, retried, 100, k.provider.chargeUnderNewKey)
				equal(t, "verdict", verdict(err), want)
				_, payments := k.provider.count()
				equal(t, "payments", payments, 1)
			})
		})
	}
}

// die runs a worker with the message "order" and kills it at a point.
func (k *kit) die(t *testing.T, at point) {
	t.Helper()
	reached, release, done := make(chan struct{}), make(chan struct{}), make(chan struct{})
	stop := func() { close(reached); <-release }
	k.provider.set(func() {
		k.provider.onDone = func() { close(done) }
		switch at {
		case arrived:
			k.provider.onArrival = stop
		case charged:
			k.provider.onDone = func() { stop(); close(done) }
		}
	})
	c := k.spawn(t, ledger.Lease, at)
	if at == arrived || at == charged {
		await(t, reached)
	} else {
		c.Await("stop", func(line string) bool { return line == saysStopped })
	}
	c.Kill()
	close(release)
	if at != beforeStarted && at != started { // what has arrived is done, although nobody waits for it
		await(t, done)
	}
	k.provider.set(func() { k.provider.onArrival, k.provider.onDone = nil, nil })
}

// deliver is a delivery of the message "order" to this process.
func (k *kit) deliver(effect ledger.Effect) error {
	return k.handle("order", func(ctx context.Context) error {
		_, err := ledger.Do(ctx, k.ledger, effect, 100, k.provider.charge)
		return err
	})
}

// A worker is paused by SIGSTOP, before its call or during it, until its lease is over by the
// real clock and another delivery has settled the effect. Until then the message waits. When the
// worker wakes, it does not call any more, its result does not count, and it does not commit.
func TestPausedPastTheLease(t *testing.T) {
	t.Parallel()
	const lease = 3 * time.Second
	for i, kind := range kinds {
		for j, at := range []point{started, arrived} {
			for _, d := range testdb.InTurn(i+j, testdb.Servers) {
				t.Run(d.Name+"/"+kind.name+"/"+string(at), func(t *testing.T) {
					t.Parallel()
					k := newKit(t, testdb.Create(t, d), lease)
					k.provider.keys = kind.keys
					effect := kind.effect(k)
					k.of("order") // while nobody has the claim
					reached, release := make(chan struct{}), make(chan struct{})
					wake := sync.OnceFunc(func() { close(release) })
					defer wake()
					if at == arrived { // it pays while the worker is paused
						k.provider.set(func() { k.provider.onDone = func() { close(reached); <-release } })
					}
					begin := time.Now()
					c := k.spawn(t, lease, at)
					if at == arrived {
						await(t, reached)
						c.Stop()
					} else {
						c.Await("stop", func(line string) bool { return line == saysStopped })
					}
					k.provider.set(func() { k.provider.onDone = nil })

					_, err := k.charge("order", effect)
					for ; verdict(err) == "waits" && time.Since(begin) < patience; _, err = k.charge("order", effect) {
						time.Sleep(10 * time.Millisecond)
					}
					if time.Since(begin) < lease {
						t.Error("the lease was not respected")
					}
					if kind.name == "neither" {
						equal(t, "verdict", verdict(err), "needs a person")
						k.operator()
						_, err = k.charge("order", effect)
					}
					equal(t, "verdict", verdict(err), "ok")
					calls, _ := k.provider.count()

					wake()
					c.Continue()
					c.Await("outcome", func(line string) bool { return line == saysOutcome+"waits" })
					equal(t, "state", k.state("order"), "succeeded")
					after, payments := k.provider.count()
					equal(t, "calls and payments", []int{after, payments}, []int{calls, 1})
					equal(t, "delivery", verdict(k.deliver(effect)), "ok") // so the worker has not committed
				})
			}
		}
	}
}

// settings are those of a worker that handles the message "order".
type settings struct {
	Driver   string
	DSN      [2]string // of the store and of the ledger
	Provider string
	Lease    time.Duration
	Stop     point

	InventsKeys bool
}

// What a worker writes, one line each.
const (
	saysStopped = "stopped"
	saysOutcome = "outcome "
)

// runWorker is the worker process.
func runWorker(encoded []byte, report func(line string)) error {
	var s settings
	err := json.Unmarshal(encoded, &s)
	if err == nil {
		err = s.work(context.Background(), func(at point) {
			if at == s.Stop {
				report(saysStopped)
				child.StopSelf()
			}
		})
	}
	report(saysOutcome + strings.ReplaceAll(verdict(err), "\n", " "))
	return nil
}

func (s settings) work(ctx context.Context, at func(point)) error {
	storeDB, err := sql.Open(s.Driver, s.DSN[0])
	if err != nil {
		return err
	}
	plain, err := sql.Open(s.Driver, s.DSN[1])
	if err != nil {
		return err
	}
	db := sql.OpenDB(sqlhook.Wrap(sqlhook.Borrow(plain), func(_ context.Context, e sqlhook.Event) error {
		insert := strings.HasPrefix(e.Query, "INSERT") && strings.Contains(e.Query, "external_effects") && !strings.HasSuffix(e.Query, "WHERE 1 = 0") // by which Open checks its rights
		switch {
		case insert && e.Step == sqlhook.Statement:
			at(beforeStarted)
		case insert && e.Step == sqlhook.StatementDone:
			at(started)
		case strings.HasPrefix(e.Query, "UPDATE") && strings.Contains(e.Query, "result =") && e.Step == sqlhook.StatementDone:
			at(recorded)
		}
		return nil
	}))
	store, err := deduplicator.Open(ctx, storeDB)
	if err != nil {
		return err
	}
	l, err := ledger.Open(ctx, store, db, s.Lease)
	if err != nil {
		return err
	}
	_, err = core.StoreOf(store).Process(ctx, core.Claim{Handler: billing, Key: "order"}, func(ctx context.Context, _ *core.Tx) error {
		// What a first delivery does is the same for all providers.
		p := &provider{url: s.Provider}
		effect, charge := ledger.AskOperator("charge"), p.charge
		if s.InventsKeys {
			effect, charge = retried, p.chargeUnderNewKey
		}
		_, err := ledger.Do(ctx, l, effect, 100, func(ctx context.Context, key string) (string, error) {
			receipt, err := charge(ctx, key)
			at(answered)
			return receipt, err
		})
		return err
	})
	if err == nil {
		at(committed)
	}
	return err
}

// spawn starts a worker. It is killed at the end of the test.
func (k *kit) spawn(t *testing.T, lease time.Duration, stop point) *child.Process {
	t.Helper()
	c := child.Spawn(t, settings{
		Driver: map[sqldb.Dialect]string{sqldb.PostgreSQL: "pgx", sqldb.MySQL: "mysql", sqldb.SQLite: "sqlite"}[k.databases[0].Driver.Dialect],
		DSN:    [2]string{k.databases[0].DSN, k.databases[1].DSN}, Provider: k.provider.url, Lease: lease, Stop: stop,
		InventsKeys: k.inventsKeys,
	})
	t.Cleanup(c.Kill)
	return c
}
