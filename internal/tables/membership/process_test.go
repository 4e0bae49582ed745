package membership_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/membership"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
)

// beat is a heartbeat's interval, with a margin.
const beat = 1100 * time.Millisecond

// host is a process whose statements are recorded, and can be refused.
type host struct {
	t        *testing.T
	store    *deduplicator.Store
	refuses  atomic.Pointer[string] // Statements that contain it.
	refusals atomic.Int32

	mu         sync.Mutex
	statements []string
}

func newHost(t *testing.T, db *sql.DB) *host {
	h := &host{t: t}
	db.SetMaxOpenConns(0) // Each host keeps some of its connections.
	h.store = open(t, testdb.Hook(t, db, func(_ context.Context, e sqlhook.Event) error {
		if e.Step != sqlhook.Statement {
			return nil
		}
		if text := h.refuses.Load(); text != nil && strings.Contains(e.Query, *text) {
			h.refusals.Add(1)
			return errors.New("refused")
		}
		h.mu.Lock()
		defer h.mu.Unlock()
		h.statements = append(h.statements, e.Query)
		return nil
	}), deduplicator.Service("service"))
	return h
}

// join returns a member that is older than all later ones.
func (h *host) join(handler string) *membership.Member {
	m := must(core.StoreOf(h.store).Join(h.t.Context(), handler, "orders"))(h.t)
	h.t.Cleanup(m.Leave)
	time.Sleep(2 * time.Millisecond)
	return m
}

// anyStatement is a text that all statements contain.
const anyStatement = ""

// refuse fails the statements that contain text until allow is called, which checks that some have failed.
func (h *host) refuse(text string) (allow func()) {
	h.refuses.Store(&text)
	return func() {
		h.t.Helper()
		h.refuses.Store(nil)
		require.Positive(h.t, h.refusals.Swap(0), "no statement was refused")
	}
}

// countStatements returns how many statements that contain text are sent while do runs.
func (h *host) countStatements(text string, do func()) int {
	h.mu.Lock()
	h.statements = nil
	h.mu.Unlock()
	do()
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(slices.DeleteFunc(h.statements, func(s string) bool { return !strings.Contains(s, text) }))
}

func (h *host) instances() []membership.Instance {
	return must(core.StoreOf(h.store).Instances(h.t.Context()))(h.t)
}

// wantLeader also requires that the other member has given up a lease that it may have had.
func wantLeader(t *testing.T, leader, other *membership.Member) {
	t.Helper()
	if !leader.IsLeader() || other.IsLeader() {
		t.Fatalf("the expected leader leads: %v; the other one: %v", leader.IsLeader(), other.IsLeader())
	}
}

func TestIdleProcessSendsTwoStatementsASecond(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		a, b := newHost(t, db), newHost(t, db)
		for i := range 20 {
			a.join(fmt.Sprint(i)).Done(true)
			b.join(fmt.Sprint(i))
		}
		time.Sleep(10 * time.Second)
		if n := a.countStatements(anyStatement, func() { time.Sleep(2 * time.Minute) }); n != 2*120 {
			t.Errorf("%d statements in two minutes", n)
		}
		if minutes := b.instances()[0].Minutes; len(minutes) != 60 || slices.Index(minutes, 1) != 57 {
			t.Errorf("a message of two minutes ago is reported as %v", minutes)
		}
	})
}

func TestBusyProcessWritesItsReportsEveryTenSeconds(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		a, b := newHost(t, db), newHost(t, db)
		member := a.join("stock")
		b.join("stock")
		work := func() {
			for range 60 {
				member.Done(false)
				time.Sleep(time.Second)
			}
		}
		work()
		writes := 0
		reads := b.countStatements("handler_reports", func() { writes = a.countStatements("handler_reports", work) })
		if writes != 6 || reads != 0 {
			t.Errorf("%d writes and %d reads of reports in a minute", writes, reads)
		}
		time.Sleep(10 * time.Second)
		if duplicates := b.instances()[0].Copies; duplicates != 120 {
			t.Errorf("%d duplicates are reported", duplicates)
		}
	})
}

// When a database is overloaded, all processes are late at once.
func TestLateHeartbeatsCauseNoFurtherReads(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		a, b := newHost(t, db), newHost(t, db)
		a.join("stock")
		b.join("stock")
		time.Sleep(10 * time.Second)
		reads := b.countStatements("handler_reports", func() {
			allow := a.refuse(anyStatement)
			time.Sleep(10 * time.Second)
			allow()
			time.Sleep(10 * time.Second)
		})
		if reads != 0 {
			t.Errorf("%d reads of reports", reads)
		}
	})
}

func TestLeadershipMovesInTime(t *testing.T) {
	for name, c := range map[string]struct {
		end     func(*host, *membership.Member)
		within  time.Duration
		isCrash bool
	}{
		"leave": {func(_ *host, m *membership.Member) { m.Leave() }, beat, false},
		"yield": {func(_ *host, m *membership.Member) { m.Yield() }, 2 * beat, false},
		"crash": {func(h *host, _ *membership.Member) { h.refuse(anyStatement) }, 5*time.Second + beat, true},
		"leave during an outage": {func(h *host, m *membership.Member) {
			defer h.refuse(anyStatement)()
			m.Leave()
		}, 3 * beat, false},
	} {
		t.Run(name, func(t *testing.T) {
			virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
				a, b := newHost(t, db), newHost(t, db)
				a.join("mail") // It keeps the process alive.
				leader, next := a.join("stock"), b.join("stock")
				time.Sleep(10 * time.Second)
				wantLeader(t, leader, next)
				c.end(a, leader)
				time.Sleep(c.within)
				if !next.IsLeader() || next.RecentCrash() != c.isCrash {
					t.Errorf("it leads: %v; it has seen a crash: %v", next.IsLeader(), next.RecentCrash())
				}
			})
		})
	}
}

func TestFailingLeaderYieldsToAnInstanceThatCompletesMessages(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		failing, healthy := newHost(t, db).join("stock"), newHost(t, db).join("stock")
		work := func(d time.Duration) {
			for range d / time.Second {
				healthy.Done(true)
				time.Sleep(time.Second)
			}
		}
		work(time.Minute)
		failing.SetBreaker(membership.Breaker{Open: true, Since: time.Now()})
		work(membership.Patience + 7*time.Second)
		wantLeader(t, healthy, failing)
	})
}

func TestProcessThatWasTakenForExpiredComesBack(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		a, b := newHost(t, db), newHost(t, db)
		older, younger := a.join("stock"), b.join("stock")
		allow := a.refuse(anyStatement)
		time.Sleep(10*time.Minute + 2*beat)
		testdb.Want(t, db, 2, "SELECT (SELECT COUNT(*) FROM process_heartbeats) + (SELECT COUNT(*) FROM handler_reports)")
		if younger.RecentCrash() {
			t.Error("the crash is not forgotten")
		}
		allow()
		time.Sleep(3 * beat)
		exec(t, db, "DELETE FROM handler_reports") // The deletion of expired reports may end that late.
		time.Sleep(15 * time.Second)
		wantLeader(t, older, younger)
		testdb.Want(t, db, 1, "SELECT COUNT(*) > 0 FROM handler_reports")
	})
}

func TestReportsAreRepairedAfterAFailoverThatLostCommits(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		a, b := newHost(t, db), newHost(t, db)
		left, yielding := a.join("mail"), a.join("stock")
		mail, stock := b.join("mail"), b.join("stock")
		time.Sleep(10 * time.Second)
		tables := []string{"process_heartbeats", "handler_reports"}
		for _, table := range tables {
			exec(t, db, "CREATE TABLE replica_"+table+" AS SELECT * FROM "+table)
		}
		left.Leave()
		yielding.Yield()
		a.join("audit")
		time.Sleep(10 * time.Second)
		for _, table := range tables {
			exec(t, db, "DELETE FROM "+table+"; INSERT INTO "+table+" SELECT * FROM replica_"+table)
		}
		time.Sleep(10 * time.Second)
		wantLeader(t, mail, left)
		wantLeader(t, stock, yielding)
		if instances := b.instances(); len(instances) != 4 || instances[0].Handler != "audit" {
			t.Errorf("the instances are %+v", instances)
		}
	})
}
