package telemetry_test

import (
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/tests/telemetry/stock"
)

const (
	firing = `ALERTS{alertstate="firing"}`

	// leaderMetric is reported only by the plugin's leader.
	leaderMetric = "idempotent_handler_paused"

	// slowestAlert exceeds the eight minutes after which ShardsAreReadElsewhere fires.
	slowestAlert = 10 * time.Minute
)

func TestRulesAndPanelsKeepNamespacesAndJobsApart(t *testing.T) {
	t.Parallel()
	grouping := regexp.MustCompile(`\bby \(.*?\)`)
	for name, rule := range rules(t) {
		for _, labels := range grouping.FindAllString(rule, -1) {
			assert.Contains(t, labels, "namespace, ", name)
		}
	}
	for _, p := range allPanels(t) {
		for _, labels := range grouping.FindAllString(strings.Join(p.queries(), "\n"), -1) {
			if labels != "by (outcome)" { // That panel adds up all selected services.
				assert.Contains(t, labels, "namespace, job, ", p.Title) // Under OTLP, the namespace is a part of the job.
			}
		}
	}
}

func TestRealPrometheusJudgesEachNamespaceAsOneService(t *testing.T) {
	if !need.Long() {
		t.Skip("it takes over ten minutes; set TEST_LONG=1")
	}
	t.Parallel()
	m := startMonitor(t, nil)
	var running sync.WaitGroup // The cases mostly wait, so -parallel must not limit them.
	for name, test := range map[string]func(*testing.T, *monitor){
		"beside staging/unreachable broker": firesBesideStaging(unreachableBroker, "TopicIsNotRead"),
		"beside staging/failing handler":    firesBesideStaging(failingHandler, "EveryAttemptFails"),
		"beside staging/second deployment":  firesBesideStaging(secondDeployment, "ShardsAreReadElsewhere"),

		"deploy/middlewares":               deployFiresNothing(ownClient, "east", "east"),
		"deploy/plugin":                    deployFiresNothing(underPlugin, "east", "east"),
		"deploy/middlewares, two clusters": deployFiresNothing(ownClient, "east", "west"),
		"deploy/plugin, two clusters":      deployFiresNothing(underPlugin, "east", "west"),
	} {
		running.Go(func() { t.Run(name, func(t *testing.T) { test(t, m) }) })
	}
	running.Wait()
}

// firesBesideStaging gives production a fault. Staging has the same job, topic, consumer group and handler.
func firesBesideStaging(prepare func(*site) strike, alert string) func(*testing.T, *monitor) {
	return func(t *testing.T, m *monitor) {
		production := newSiteIn(t, "production", newSiteName(), sharedRabbitMQ(t), ownClient, m)
		staging := newSiteIn(t, "staging", production.name, sharedRabbitMQ(t), ownClient, m)
		begin := prepare(production)
		for _, s := range []*site{production, staging} {
			s.start()
			s.await("all shards", patience, s.readsAllShards)
			s.startTraffic()
		}
		production.awaitSeries(outcome("processed"), 2)

		began, repair := time.Now(), begin()
		defer repair()
		production.await(alert, slowestAlert+patience, func() bool {
			return slices.Contains(production.labelValues(firing, "alertname", began), alert)
		})
		t.Logf("%s fires after %v", alert, time.Since(began).Round(time.Second))
		require.Equal(t, []string{"production"}, production.labelValues(firing, "namespace", began))
		staging.awaitEffects(patience)
	}
}

func failingHandler(s *site) strike {
	return func() func() {
		s.order.Store(&stock.Order{FailsUntil: time.Now().Add(time.Hour)})
		return func() { s.order.Store(new(stock.Order)) }
	}
}

// deployFiresNothing replaces a service's two instances, which run in the given clusters. The first instance stops before
// its successor starts, so that the plugin's leader must move to the second.
func deployFiresNothing(settings stock.Settings, first, second string) func(*testing.T, *monitor) {
	return func(t *testing.T, m *monitor) {
		s := newSiteIn(t, "production", newSiteName(), sharedRabbitMQ(t), settings, m)
		began := time.Now()
		settle := func() {
			s.await("all shards", patience, s.readsAllShards)
			s.awaitSeries(shareMetric+`{instance="`+s.instances[len(s.instances)-1].Address+`"}`, 1)
			if settings.Plugin && len(s.instances) == 1 {
				s.awaitSeries(leaderMetric+`{instance="`+s.instances[0].Address+`"}`, 1)
			}
		}
		s.startTraffic()
		for _, cluster := range []string{first, second} {
			s.startIn(cluster)
			settle()
		}
		s.stopOldest()
		settle()
		for _, cluster := range []string{first, second} {
			s.startIn(cluster)
			settle()
		}
		s.stopOldest()
		settle()
		require.NoError(t, s.publish(20, stock.Order{})) // Both new instances get some.

		// An idle instance without the leader's metrics looks most like one that has lost its database.
		s.stopTraffic()
		s.awaitEffects(patience)
		time.Sleep(slowestAlert)
		require.ElementsMatch(t, slices.Compact([]string{first, second}), s.labelValues(shareMetric, "cluster", time.Now()))
		require.Empty(t, s.labelValues(firing, "alertname", began))
	}
}

// awaitSeries waits until Prometheus has that many series of an expression for the site's job.
func (s *site) awaitSeries(expression string, count int) {
	s.Helper()
	s.await(expression, patience, func() bool { return len(s.query(expression, time.Now())) == count })
}

// labelValues returns the distinct values of a label in the series of the site's job, from start until now.
func (s *site) labelValues(expression, label string, start time.Time) (values []string) {
	for _, found := range s.query(expression, start) {
		values = append(values, found.Metric[label])
	}
	slices.Sort(values)
	return slices.Compact(values)
}
