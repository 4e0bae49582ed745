package behaviour_test

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/access"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/compat/behaviour/scenario"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
)

func TestOnlyBadMessagesAreSetAside(t *testing.T) {
	servers, rows := connect(t), readTable(t, ".")
	require.NotEmpty(t, rows)
	service, paths := buildService(t), []access.Path{access.Tx, access.Handle, access.Step}
	var machine sync.RWMutex // The first runs share it, and a second run has it alone.
	for i, row := range rows {
		for _, site := range withPaths(i, sitesOf(i, row), paths) {
			t.Run(fmt.Sprint(row, ",", site), func(t *testing.T) {
				t.Parallel()
				passes := func(lock sync.Locker, timeout time.Duration) bool {
					lock.Lock()
					defer lock.Unlock()
					err := servers.try(t, service, row, site, timeout)
					if err != nil {
						t.Logf("at a timeout of %v: %v", timeout, err)
					}
					return err == nil
				}
				if !passes(machine.RLocker(), firstTimeout) && !passes(&machine, secondTimeout) {
					t.Error("restore the outcome, or change its row in README.md and announce that")
				}
			})
		}
	}
}

// These are an attempt's timeouts in the two runs of a row. On a starved machine, a healthy attempt can run out of time.
// So a wrong outcome has to show again when everything has more time. It also has to show while no other row runs: the
// library does not count a hang if the database then takes over a second to respond, and that second is fixed.
const firstTimeout, secondTimeout = 2 * time.Second, 8 * time.Second

// site is a database, a broker, and the path on which the handler writes.
type site struct {
	driver testdb.Driver
	broker scenario.Broker
	path   access.Path
}

func (s site) String() string { return fmt.Sprint(s.driver.Name, ",", s.broker, ",", s.path) }

var sites = []site{
	{driver: testdb.PGX, broker: scenario.OpenKafka}, {driver: testdb.MySQL, broker: scenario.OpenShards},
	{driver: testdb.MySQL, broker: scenario.OpenKafka}, {driver: testdb.PGX, broker: scenario.OpenShards},
}

// sitesOf rotates the sites in the short form, so that the four rows of a fault meet all of them, and each set-up meets
// both databases. Many hangs with a shared row have been a regression, and get both databases and both brokers.
func sitesOf(i int, r row) []site {
	own := (i % len(sites)) ^ (i / len(sites) % len(sites))
	switch {
	case need.Long():
		return sites
	case r.Lasting == scenario.HangWithRow && r.Messages.Bad > 1:
		return sites[own/2*2:][:2]
	}
	return sites[own:][:1]
}

// withPaths gives each site of row i every path in the long form. The short form rotates them, so that the four rows of
// a fault meet all paths.
func withPaths(i int, sites []site, paths []access.Path) (all []site) {
	for j, s := range sites {
		for k, path := range paths {
			if need.Long() || k == (i+j)%len(paths) {
				s.path = path
				all = append(all, s)
			}
		}
	}
	return all
}

func buildService(t *testing.T) (binary string) {
	return manual.Build(t, baseline.CurrentRoot(t), nil, readFiles(t, "testdata/service"))
}

// try runs a row until its outcome is complete or wrong. It ends the test if nothing changes for two minutes.
func (s *servers) try(t *testing.T, service string, r row, site site, timeout time.Duration) (wrong error) {
	process := child.SpawnBinary(t, service, s.newTrial(t, r, site, timeout))
	defer func() {
		if process.Kill(); wrong != nil {
			log := process.Stderr()
			wrong = fmt.Errorf("%w\nthe end of the log:\n%s", wrong, log[max(0, len(log)-1000):])
		}
	}()
	for seen := 0; ; {
		process.Await("progress", func(string) bool { return len(process.Lines()) > seen })
		lines := process.Lines()
		seen = len(lines)
		var tally scenario.Tally
		require.NoError(t, json.Unmarshal([]byte(lines[seen-1]), &tally))
		if err := r.check(tally); err != nil {
			return fmt.Errorf("%w: %+v", err, tally)
		}
		if r.isComplete(tally) {
			t.Logf("%s,%s: %d failed calls, at most %d of one message", r, site, tally.FailedCalls, tally.MostFailedCalls)
			return nil
		}
	}
}

// check returns an error if no later tally can be right.
func (r row) check(tally scenario.Tally) error {
	switch {
	case tally.Aborted != "":
		return errors.New("the service has aborted")
	case tally.SetAside.Healthy+tally.SetAside.Delayed > 0:
		return errors.New("a message that could succeed is set aside")
	case tally.Applied.Bad > 0:
		return errors.New("a bad message has taken effect")
	case tally.Repeated > 0:
		return errors.New("a message has taken effect twice, or is set aside twice")
	case r.bound.isExceededBy(tally):
		return fmt.Errorf("bad messages are not set aside within their failed calls, %s", r.bound)
	}
	return nil
}

func (r row) isComplete(tally scenario.Tally) bool {
	return r.Messages == scenario.Counts{Healthy: tally.Applied.Healthy, Delayed: tally.Applied.Delayed, Bad: tally.SetAside.Bad}
}

// newTrial has a new schema and new topics.
func (s *servers) newTrial(t *testing.T, r row, site site, timeout time.Duration) scenario.Trial {
	database := testdb.Create(t, site.driver)
	trial := scenario.Trial{
		Workload: r.Workload, Timeout: timeout, Driver: site.driver.Name, DSN: database.DSN, Path: string(site.path),
		BrokerURL: s.rabbitURL, Topic: "orders-" + rand.Text()[:12], Group: scenario.Group, PoisonGroup: scenario.Group,
	}
	if site.broker.IsKafka() {
		trial.BrokerURL, trial.Group, trial.PoisonGroup = s.kafkaURL, trial.Topic, trial.Topic+scenario.Poison
	}
	t.Cleanup(func() {
		for _, topic := range []string{trial.Topic, trial.Topic + scenario.Poison} {
			if site.broker.IsKafka() {
				_ = s.kafka.DeleteTopic(topic) // The plugin has no poison topic.
			} else {
				rabbitmq.Drop(t, s.rabbitURL, topic, scenario.Shards, scenario.Group)
			}
		}
	})

	// PostgreSQL times each lock of a statement separately, and a busy row takes several. MySQL counts in whole seconds.
	if site.driver == testdb.PGX {
		database = database.With(t, "lock_timeout", fmt.Sprint(timeout.Milliseconds()/5)).With(t, "deadlock_timeout", "50")
	} else {
		database = database.With(t, "innodb_lock_wait_timeout", fmt.Sprint(timeout.Seconds()/2))
	}
	if r.Passing == scenario.DatabaseOutage {
		database = database.Through(t, func(upstream string) string {
			way := proxy.New(t, upstream)
			trial.Switch = serveSwitch(t, way, scenario.Outage)
			return way.Address
		})
	}
	trial.ServiceDSN = database.DSN
	return trial
}
