package system_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

var timerDrivers = []testdb.Driver{testdb.PGX, testdb.MySQL, testdb.SQLite}

// Two processes schedule and cancel messages while they are killed, frozen and replaced, and lose their connections.
// With more than one round, the database server is killed too.
func TestChaosWithScheduledMessages(t *testing.T) {
	t.Parallel()
	seed, rounds := env.Seed(t, "CHAOS_SEED"), int(env.Number(t, "CHAOS_ROUNDS", 1))
	timer := buildTimer(t, baseline.CurrentRoot(t))
	for i, driver := range timerDrivers {
		t.Run(driver.Name, func(t *testing.T) {
			t.Parallel()
			random := rand.New(rand.NewPCG(seed, uint64(i)))
			anyOne := func() string { return []string{"a", "b"}[random.IntN(2)] }
			s, faults := newFaultySchedule(t, driver, rounds > 1)
			faults = append(faults,
				func() { s.restart(anyOne(), timer, (*child.Process).Kill) },
				func() { s.restart(anyOne(), timer, (*child.Process).Terminate) },
				func() {
					victim := s.workers[anyOne()]
					victim.Stop()
					time.Sleep(7 * time.Second) // The other takes it for dead.
					victim.Continue()
				})
			s.start("a", timer)
			s.start("b", timer)
			for range rounds {
				for _, n := range random.Perm(len(faults)) {
					s.awaitPublished(10)
					faults[n]()
				}
			}
			s.await("cancellations on both sides of the due time", func() error {
				return s.expectRows("FROM timeouts WHERE state = 'cancelled'", "FROM timeouts WHERE state = 'too late'")
			})
			s.finish()
		})
	}
}

func TestRollingDeployWithScheduledMessages(t *testing.T) {
	t.Parallel()
	if env.Number(t, "DEPLOY_ROUNDS", 0) == 0 {
		t.Skip("make test-deploy runs it, or set DEPLOY_ROUNDS")
	}
	released, current := buildTimer(t, baseline.Last.SharedCheckout(t)), buildTimer(t, baseline.CurrentRoot(t))
	testdb.On(t, timerDrivers, func(t *testing.T, database *testdb.Database) {
		s := newSchedule(t, database)
		s.start("a", released)
		s.awaitPublished(10) // So it is the leader.
		s.start("b", current)
		for _, next := range []struct {
			name, binary string
			stop         func(*child.Process)
		}{
			{"a", current, (*child.Process).Kill},
			{"b", released, (*child.Process).Terminate},
			{"a", released, (*child.Process).Terminate},
			{"b", current, (*child.Process).Kill},
			{"a", current, (*child.Process).Terminate},
		} {
			s.awaitPublished(10)
			s.restart(next.name, next.binary, next.stop)
		}
		s.awaitPublished(10)
		s.finish()
	})
}

func buildTimer(t *testing.T, root string) (path string) {
	path = filepath.Join(t.TempDir(), "timer")
	baseline.Go(t, root, "build", "-ldflags=-s", "-o", path, "./tests/system/timer")
	return path
}

// schedule is a trial of the service in the folder timer. Its field published has, by UUID, the second of the first
// publish.
type schedule struct{ *trial }

func newSchedule(t *testing.T, database *testdb.Database) schedule {
	s := schedule{&trial{T: t, db: database.Open(t), workers: map[string]*child.Process{}, published: map[string]int{}}}
	s.Driver, s.DSN = database.Driver.Name, database.DSN
	s.exec("CREATE TABLE timeouts (uuid varchar(40) PRIMARY KEY, due bigint NOT NULL, state varchar(10) NOT NULL)")
	s.exec("CREATE TABLE finished (n integer)")
	t.Cleanup(func() {
		for name := range s.workers {
			s.kill(name)
		}
	})
	return s
}

// newFaultySchedule also returns the faults of the database.
func newFaultySchedule(t *testing.T, driver testdb.Driver, killsServer bool) (s schedule, faults []func()) {
	database := testdb.Create(t, driver)
	if driver.Dialect == sqldb.SQLite {
		return newSchedule(t, database), nil
	}
	if killsServer {
		name := services.Postgres
		if driver.Dialect == sqldb.MySQL {
			name = services.MySQLDialect()
		}
		server := services.NewInstance(t, name)
		database = &testdb.Database{Driver: driver, DSN: server.Value()}
		faults = append(faults, func() { s.must(errors.Join(server.Kill(), server.Start(t.Context()))) })
	}
	var network *proxy.Proxy
	throughProxy := database.Through(t, func(upstream string) string {
		network = proxy.New(t, upstream)
		return network.Address
	})
	s = newSchedule(t, database)
	s.DSN = throughProxy.DSN
	return s, append(faults, network.Cut, func() {
		network.LoseAnswers(true)
		time.Sleep(200 * time.Millisecond)
		network.LoseAnswers(false)
	})
}

func (s schedule) start(name, binary string) {
	s.workers[name] = child.SpawnBinary(s.T, binary, &s.worker, func(line string) {
		uuid, text, _ := strings.Cut(line, " ")
		second, _ := strconv.Atoi(text) // Anything else counts as early.
		s.mu.Lock()
		defer s.mu.Unlock()
		if first, known := s.published[uuid]; !known || second < first {
			s.published[uuid] = second
		}
	})
}

func (s schedule) restart(name, binary string, stop func(*child.Process)) {
	s.end(name, stop)
	s.start(name, binary)
}

func (s schedule) awaitPublished(more int) {
	count := func() int {
		s.mu.Lock()
		defer s.mu.Unlock()
		return len(s.published)
	}
	want := count() + more
	s.await("published messages", func() error {
		if n := count(); n < want {
			return fmt.Errorf("%d of %d", n, want)
		}
		return nil
	})
}

func (s schedule) expectRows(selections ...string) error {
	for _, from := range selections {
		if err := s.db.QueryRowContext(s.Context(), "SELECT 1 "+from+" LIMIT 1").Scan(new(int)); err != nil {
			return fmt.Errorf("%s: %w", from, err)
		}
	}
	return nil
}

// finish waits until each committed message is published or cancelled, and fails the test if a promise is broken.
func (s schedule) finish() {
	s.await("database", func() error {
		_, err := s.db.ExecContext(s.Context(), "INSERT INTO finished VALUES (1)")
		return err
	})
	s.await("end of all work", func() error {
		if s.expectRows("FROM scheduled_messages") == nil || s.expectRows("FROM output_messages") == nil {
			return errors.New("messages are stored")
		}
		_, err := s.compare()
		return err
	})
	for name := range s.workers {
		s.end(name, (*child.Process).Terminate)
	}
	if broken, _ := s.compare(); len(broken) > 0 {
		s.Errorf("%d promises are broken, first\n%s", len(broken), strings.Join(broken[:min(len(broken), 20)], "\n"))
	}
	s.Logf("%d messages, %d cancelled, %d cancelled too late",
		s.rows("timeouts"), s.rows("timeouts WHERE state = 'cancelled'"), s.rows("timeouts WHERE state = 'too late'"))
}

// compare returns what is wrong, and an error if a message is missing.
func (s schedule) compare() (broken []string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var missing error
	committed := 0
	rows, err := s.db.QueryContext(s.Context(), "SELECT uuid, due, state FROM timeouts")
	err = sqldb.EachRow(rows, err, func() error {
		var uuid, state string
		var due int
		err := rows.Scan(&uuid, &due, &state)
		second, isPublished := s.published[uuid]
		switch {
		case !isPublished && state != "cancelled":
			missing = fmt.Errorf("%s is not published", uuid)
		case isPublished && state == "cancelled":
			broken = append(broken, uuid+" was published after its cancellation")
		case isPublished && second < due:
			broken = append(broken, fmt.Sprintf("%s was published %d s early", uuid, due-second))
		}
		if isPublished {
			committed++
		}
		return err
	})
	if committed < len(s.published) {
		broken = append(broken, fmt.Sprint(len(s.published)-committed, " published messages were never committed"))
	}
	return broken, errors.Join(err, missing)
}
