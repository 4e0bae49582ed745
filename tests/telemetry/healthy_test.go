package telemetry_test

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
	"github.com/watermillidempotent/watermill-idempotent/tests/telemetry/stock"
)

// life is what happens to two sites on one broker, of which one has this library's client and one Watermill's.
type life struct {
	*testing.T
	sites  []*site
	nodes  []*services.Instance
	length time.Duration // of each phase
	end    time.Time     // of the current phase

	program, releasedProgram string
}

// phase is a part of a healthy service's life. It begins and ends with two instances.
type phase struct {
	name string
	run  func(*life)

	// hasErrors says that a dependency fails, which the log may report.
	hasErrors bool

	// If they are set, a text of the log and a PromQL expression prove that the phase has happened.
	logs, shows string
}

var (
	canary         = phase{name: "a canary", run: runCanary}
	rollingDeploy  = phase{name: "a rolling deploy", run: runRollingDeploy}
	killAndBacklog = phase{name: "a killed instance and a backlog", run: runKillAndBacklog}
	databaseOutage = phase{name: "an outage of the database", run: runDatabaseOutage, hasErrors: true, logs: "database is not available"}
	openBreaker    = phase{name: "an open breaker", run: runOpenBreaker, hasErrors: true, shows: "idempotent_breaker_open > 0"}
	memoryAlarm    = phase{name: "a memory alarm", run: runMemoryAlarm, hasErrors: true}
	nodeRestarts   = phase{name: "restarts of the nodes", run: runNodeRestarts, hasErrors: true}
)

// falseClaim matches the log lines that report a stall or a loss.
var falseClaim = regexp.MustCompile("Shard is not read|Delivery or order is at risk|without notice|has been deleted")

// kafkasOwnError is in a line in which sarama passes on a broker's response. An overloaded broker can refuse a request at
// any time, so such a line is true in every phase.
const kafkasOwnError = "kafka server: "

// Each phase lasts for longer than any of the alerts waits. PHASE_SECONDS shortens it, to debug this test.
func TestHealthyLifeFiresNoAlertAboutTheBroker(t *testing.T) {
	if !need.Long() {
		t.Skip("it takes half an hour: make test-long runs it")
	}
	t.Parallel()
	length := time.Duration(env.Number(t, "PHASE_SECONDS", 600)) * time.Second //nolint:gosec // It is small.
	m, released := startMonitor(t, nil), manual.Build(t, baseline.Last.SharedCheckout(t), nil, map[string]string{
		"main.go":                     manual.Read(t, "testdata/released/main.go"),
		"../telemetry/stock/stock.go": manual.Read(t, "stock/stock.go"),
	})
	cluster := func(name services.Name) func(*testing.T) server {
		return func(t *testing.T) server { return ownServer(services.NewCluster(t, name, 3)...) }
	}
	deploys, outages := []phase{canary, rollingDeploy, killAndBacklog}, []phase{killAndBacklog, databaseOutage, openBreaker}
	var running sync.WaitGroup // The cases mostly wait, so -parallel must not limit them.
	for name, c := range map[string]struct {
		on       func(*testing.T) server
		isPlugin bool
		phases   []phase
	}{
		"RabbitMQ/middlewares": {sharedRabbitMQ, false, deploys},
		"RabbitMQ/plugin":      {sharedRabbitMQ, true, outages},
		"RabbitMQ/cluster":     {cluster(services.AMQP4), false, []phase{nodeRestarts, memoryAlarm, databaseOutage}},
		"Kafka/middlewares":    {sharedKafka, false, deploys},
		"Kafka/plugin":         {sharedKafka, true, outages},
		"Kafka/cluster":        {cluster(services.Kafka), false, []phase{nodeRestarts, databaseOutage}},
	} {
		running.Go(func() {
			t.Run(name, func(t *testing.T) {
				on := c.on(t)
				l := &life{T: t, nodes: on.nodes, length: length, program: must(os.Executable())(t), releasedProgram: released}
				for _, isWatermills := range []bool{false, true} {
					l.sites = append(l.sites, newSite(t, on, stock.Settings{Shards: 4, WatermillClients: isWatermills, Plugin: c.isPlugin}, m))
				}
				l.live(c.phases)
			})
		})
	}
	running.Wait()
}

func (l *life) live(phases []phase) {
	for _, s := range l.sites {
		l.start(s)
		l.start(s)
		s.await("all shards", patience, s.readsAllShards)
		s.startTraffic()
	}
	for _, p := range phases {
		l.pass(p)
	}
	for _, s := range l.sites {
		s.await("all shards", patience, s.readsAllShards)
		s.stopTraffic()
		l.Logf("%s: %d events have taken effect once", s.name, s.awaitEffects(l.length+patience))
	}
}

func (l *life) pass(p phase) {
	began, earlierErrors := time.Now(), map[*site]int{}
	for _, s := range l.sites {
		earlierErrors[s] = len(s.loggedErrors())
	}
	l.end = began.Add(l.length)
	p.run(l)
	l.sleepUntil(1)

	for _, s := range l.sites {
		lines := s.loggedErrors()[earlierErrors[s]:]
		l.Logf("%s, Watermill's client: %t, %d error lines", p.name, s.settings.WatermillClients, len(lines))
		assert.Contains(l, strings.Join(lines, "\n"), p.logs, "%s has not had %s", s.name, p.name)
		lines = slices.DeleteFunc(lines, func(line string) bool {
			return !falseClaim.MatchString(line) && (p.hasErrors || strings.Contains(line, kafkasOwnError))
		})
		assert.Empty(l, summarize(lines), "%s: false errors during %s", s.name, p.name)
		for _, alert := range s.query(`ALERTS{`+brokerAlerts+`}`, began) {
			name, state := alert.Metric["alertname"], alert.Metric["alertstate"]
			l.Logf("%s: %s was %s for %v in all", s.name, name, state, time.Duration(len(alert.Values))*queryStep)
			assert.NotEqual(l, "firing", state, "%s: %s during %s", s.name, name, p.name)
		}
		assert.NotEmpty(l, s.query(problemMetric, began), "%s was not scraped during %s", s.name, p.name)
		if p.shows != "" {
			assert.NotEmpty(l, s.query(p.shows, began), "%s has not had %s", s.name, p.name)
		}
	}
}

// sleepUntil returns when that part of the phase has passed.
func (l *life) sleepUntil(part float64) {
	time.Sleep(time.Until(l.end.Add(-time.Duration((1 - part) * float64(l.length)))))
}

func (l *life) each(do func(*site)) {
	for _, s := range l.sites {
		do(s)
	}
}

// start gives each instance a process, because the library warns of two handlers with one name in a process.
func (l *life) start(s *site) { s.spawn(l.program) }

// One instance runs the last release, and one the code under test. The alerts add up the shares of both.
func runCanary(l *life) {
	l.each(func(s *site) {
		s.spawn(l.releasedProgram)
		s.stopOldest()
	})
	l.sleepUntil(1)
	l.each(func(s *site) {
		released := s.instances[len(s.instances)-1]
		s.awaitSeries(shareMetric+`{instance="`+released.Address+`"}`, 1) // Prometheus has seen the canary.
		s.stopOldest()
		l.start(s)
		s.stopOldest()
		l.start(s)
	})
}

func runRollingDeploy(l *life) {
	const steps = 20
	for step := 1.0; step <= steps && time.Now().Before(l.end); step++ {
		l.each(l.start)
		l.sleepUntil(step / steps)
		l.each((*site).stopOldest)
	}
}

// The survivor needs three quarters of the phase for the backlog.
func runKillAndBacklog(l *life) {
	const events, concurrency = 600, 4
	kill := map[*site]func(){}
	l.each(func(s *site) {
		kill[s] = s.spawn(l.program)
		s.stopOldest()
		l.start(s)
		s.stopOldest()
		s.await("shards of both instances", patience, s.readsAllShards)
		require.NoError(l, s.publish(events, stock.Order{Takes: l.length * 3 / 4 * concurrency / events}))
	})
	l.sleepUntil(0.1)
	l.each(func(s *site) {
		kill[s]()
		s.stopOldest()
	})
	l.sleepUntil(1)
	l.each(l.start)
}

func runDatabaseOutage(l *life) {
	l.each(func(s *site) { s.toDatabase.Refuse(true) })
	l.sleepUntil(0.95)
	l.each(func(s *site) { s.toDatabase.Refuse(false) })
}

func runOpenBreaker(l *life) {
	l.each(func(s *site) {
		failing := stock.Order{FailsUntil: l.end}
		s.order.Store(&failing)
		require.NoError(l, s.publish(60, failing))
	})
	l.sleepUntil(1)
	l.each(func(s *site) { s.order.Store(new(stock.Order)) })
}

// An alarm on one node blocks the publishers of all, and so the instances' heartbeats.
func runMemoryAlarm(l *life) {
	const alarm = "memory resource limit alarm set"
	node := l.nodes[0]
	earlierAlarms := node.Logged(alarm)
	must(node.Tool(l.Context(), "rabbitmqctl", "set_vm_memory_high_watermark", "absolute", "1MB"))(l)
	l.sleepUntil(0.95)
	assert.Greater(l, node.Logged(alarm), earlierAlarms, "the broker has raised no alarm")
	must(node.Tool(l.Context(), "rabbitmqctl", "set_vm_memory_high_watermark", "0.6"))(l)
}

// Each node stays away for half of its third of the phase, which is longer than a stall needs to be reported.
func runNodeRestarts(l *life) {
	for i, node := range l.nodes {
		require.NoError(l, node.Stop(l.Context()))
		l.sleepUntil((float64(i) + 0.5) / 3)
		require.NoError(l, node.Start(l.Context()))
		l.each(func(s *site) { s.awaitEffects(patience) })
		l.sleepUntil(float64(i+1) / 3)
	}
}
