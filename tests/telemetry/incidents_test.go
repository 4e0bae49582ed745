package telemetry_test

import (
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const (
	// A scenario sends its events in steps. It lasts for less than the ten minutes within which an alert must fire.
	step           = 5 * time.Second
	stepsPerMinute = int(time.Minute / step)
	scenarioLength = 9 * time.Minute
)

// scenario is what happens to a service that was healthy until then.
type scenario struct {
	onRabbitMQ, underPlugin bool
	timeout                 time.Duration // of Watermill's Timeout, if it is not 0
	act                     func(s *shop, step int)

	shows string   // a metric that the scenario must raise
	fires []string // These alerts must fire once, and no others but those in may.
	may   []string
}

func outcome(name string) string { return `idempotent_deliveries_total{outcome="` + name + `"}` }

var scenarios = map[string]scenario{
	"reset": {act: everyNthStep(1, (*shop).late), shows: outcome("stale"), fires: []string{"ManyStaleEvents"}},
	"reset_plugin": {
		underPlugin: true, onRabbitMQ: true, act: everyNthStep(1, (*shop).late),
		shows: outcome("stale"), fires: []string{"ManyStaleEvents"},
	},
	"reset_quiet": {act: everyNthStep(18, (*shop).late), shows: outcome("stale"), fires: []string{"ManyStaleEvents"}},
	"long_backfill": { // Its events have new ids and the stored versions, so none takes effect.
		act:   func(s *shop, _ int) { s.send(s.next(healthy), s.backfilled(), s.backfilled()) },
		shows: outcome("stale"), fires: []string{"ManyStaleEvents"},
	},
	"hang": {
		onRabbitMQ: true, act: everyNthStep(2, saying(hanging)), shows: outcome("failed"),
		fires: []string{"MessageWaits", "MessageWasPoisoned"}, may: []string{"EveryAttemptFails"},
	},
	"hang_plugin": {
		underPlugin: true, act: everyNthStep(2, saying(hanging)), shows: outcome("failed"),
		fires: []string{"MessageWaits"}, may: []string{"MessagesAreHeld"},
	},
	"hang_timeout": {
		timeout: 30 * time.Second, act: everyNthStep(2, saying(hanging)), shows: outcome("failed"),
		fires: []string{"EveryAttemptFails"}, may: []string{"MessageWasPoisoned"},
	},
	"no_ids": {
		act:   everyNthStep(2, without("event_id")),
		shows: outcome("no_key"), fires: []string{"EveryAttemptFails", "MessageWasPoisoned"},
	},
	"no_entities": {
		act: everyNthStep(2, without("order_id")), shows: "idempotent_messages_poisoned_total",
		fires: []string{"EveryAttemptFails", "MessageWasPoisoned"},
	},
	"no_ids_plugin": {
		underPlugin: true, act: everyNthStep(2, without("event_id")), shows: outcome("no_key"),
		fires: []string{"MessagesAreHeld", "MessagesNeedAnOperator"},
	},
	"api_outage_plugin": {
		underPlugin: true, act: everyNthStep(stepsPerMinute, saying(waiting)), shows: "idempotent_deliveries_age_seconds",
		fires: []string{"MessageWaits"},
	},
	"database_outage_plugin": {
		underPlugin: true, act: func(s *shop, _ int) { s.toDatabase.Refuse(true); s.send(s.next(healthy)) },
		shows: outcome("processed"), fires: []string{"DependencyIsUnavailable"},
	},

	"backlog":        {act: burstOf(320, saying(slow)), shows: outcome("processed")},
	"backlog_plugin": {underPlugin: true, act: burstOf(120, saying(slow)), shows: outcome("processed")},
	"deploy":         {onRabbitMQ: true, act: deploys, shows: outcome("processed")},
	"deploy_plugin":  {underPlugin: true, act: deploys, shows: outcome("processed")},
	"idle_plugin":    {underPlugin: true, act: burstOf(1, saying(healthy)), shows: outcome("processed")},
	"late":           {act: fewAreLate, shows: outcome("stale")},
	"requeue": {shows: outcome("stale"), act: func(s *shop, step int) {
		fewAreLate(s, step)
		burstOf(100, (*shop).late)(s, step-stepsPerMinute)
	}},
	"requeue_quiet":  {act: burstOf(100, (*shop).late), shows: outcome("stale")},
	"short_backfill": {act: burstOf(300, (*shop).backfilled), shows: outcome("stale")},
	"replay":         {act: func(s *shop, step int) { s.send(s.history[step%orders].Copy()) }, shows: outcome("duplicate")},
	"one_bad":        {act: burstOf(1, saying(failing)), shows: outcome("failed"), fires: []string{"MessageWasPoisoned"}},
	"one_bad_timeout": {
		timeout: 30 * time.Second, act: burstOf(1, saying(hanging)), shows: outcome("failed"), fires: []string{"MessageWasPoisoned"},
	},
	"one_bad_plugin": {underPlugin: true, act: burstOf(1, saying(failing)), shows: outcome("failed")},
}

// With -v, this test prints the series that the recorded cases of alerts_test.yml follow.
func TestIncidentsFireTheirAlertsUnderARealPrometheus(t *testing.T) {
	if !need.Long() {
		t.Skip("it takes ten minutes; set TEST_LONG=1")
	}
	t.Parallel()
	postgres := services.NewInstance(t, services.Postgres) // On a shared server, hanging transactions would stall other tests.
	monitor := startMonitor(t, slices.Collect(maps.Keys(scenarios)))
	var running sync.WaitGroup // Unlike t.Parallel, it has no limit.
	for name, c := range scenarios {
		running.Go(func() {
			t.Run(name, func(t *testing.T) {
				s := openShop(t, postgres, name, c, monitor)
				s.sendHistory()
				began := time.Now()
				for i := range int(scenarioLength / step) {
					c.act(s, i)
					time.Sleep(time.Until(began.Add(time.Duration(i+1) * step)))
				}
				s.toDatabase.Refuse(false)
				s.logSeries(began)
				s.requireAlerts(began)
			})
		})
	}
	running.Wait()
}

func (s *shop) requireAlerts(began time.Time) {
	require.NotEmpty(s, s.query(s.shows+" > 0", began, step), "the scenario has not raised %s", s.shows)
	var fired []string
	for _, alert := range s.query(`ALERTS{alertstate="firing"}`, began, step) {
		name, first, last := alert.Metric["alertname"], alert.Values[0].at(s), alert.Values[len(alert.Values)-1].at(s)
		s.Logf("%s fired after %v", name, first.Sub(began).Round(time.Second))
		if slices.Contains(s.may, name) {
			continue
		}
		fired = append(fired, name)
		require.Len(s, alert.Values, int(last.Sub(first)/step)+1, "%s has fired more than once", name)
		if failed := s.query(outcome("failed"), began, step); name == "MessageWaits" && len(failed) > 0 {
			require.Less(s, first.Add(time.Minute), failed[0].Values[0].at(s), "the page must precede the first timeout")
		}
	}
	require.ElementsMatch(s, s.fires, fired)
}

type eventMaker func(*shop) *message.Message

// everyNthStep sends one event in the first step, and then at that interval.
func everyNthStep(steps int, event eventMaker) func(*shop, int) {
	return func(s *shop, step int) {
		if step%steps == 0 {
			s.send(event(s))
		}
	}
}

// burstOf sends count events in the first step, and none later.
func burstOf(count int, event eventMaker) func(*shop, int) {
	return func(s *shop, step int) {
		if step != 0 {
			return
		}
		batch := make([]*message.Message, count)
		for i := range batch {
			batch[i] = event(s)
		}
		s.send(batch...)
	}
}

func saying(payload string) eventMaker {
	return func(s *shop) *message.Message { return s.next(payload) }
}

func without(field string) eventMaker {
	return func(s *shop) *message.Message {
		event := s.next(healthy)
		delete(event.Metadata, field)
		return event
	}
}

func fewAreLate(s *shop, step int) {
	if step%20 == 0 {
		s.send(s.late())
	} else {
		s.send(s.next(healthy))
	}
}

func deploys(s *shop, step int) {
	s.send(s.next(healthy))
	if step == stepsPerMinute || step == 3*stepsPerMinute {
		stopOld := s.stop
		s.startInstance()
		stopOld()
	}
}
