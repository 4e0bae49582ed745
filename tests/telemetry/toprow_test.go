package telemetry_test

import (
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/telemetry/stock"
)

// The tiles of the dashboard's top row.
const (
	waitingTile = "Waiting messages"
	deadTile    = "Dead letters"
	heldTile    = "Held messages"
	outputTile  = "Oldest output to publish"
	attemptTile = "Longest running attempt"
	brokerTile  = "Problems at the broker"
	expiredTile = "Expired Kafka records"
)

// What a tile shows in place of a number.
const (
	unknown     = "orange Unknown"
	notReported = "text Not reported"
)

// topRow has what each tile shows: a colour, and then a count or a text. Durations vary, so they have only a colour.
type topRow map[string]string

func (r topRow) with(changes topRow) topRow {
	changed := maps.Clone(r)
	maps.Copy(changed, changes)
	return changed
}

var (
	healthyMiddlewares = topRow{
		waitingTile: "green 0", deadTile: "green 0", heldTile: notReported, outputTile: notReported,
		attemptTile: "green", brokerTile: "green 0", expiredTile: "green 0",
	}
	healthyPlugin = healthyMiddlewares.with(topRow{
		waitingTile: notReported, deadTile: notReported, heldTile: "green 0", outputTile: "green",
	})
)

func TestDashboardShowsWhatIsWrong(t *testing.T) {
	t.Parallel()
	d := openDashboard(t)
	shop, plugin := newSite(t, sharedKafka(t), ownClient, d.monitor), newSite(t, sharedRabbitMQ(t), underPlugin, d.monitor)
	api := newSite(t, sharedRabbitMQ(t), ownClient, d.monitor)
	cutOffAPI := cutOffOutbox(api)
	retains(7 * 24 * time.Hour)(shop) // By default, no dead letter expires, and one panel has nothing to show.
	shop.start()
	plugin.start()
	duplicate := newEvent(stock.Order{})
	for _, s := range []*site{shop, plugin} {
		s.startTraffic()
		require.NoError(t, s.producer.Publish(s.name, duplicate, duplicate.Copy()))
	}
	d.awaitTopRow(healthyMiddlewares, shop.name)
	d.awaitTopRow(healthyPlugin, plugin.name)
	d.awaitTile(outputTile, "green", api.name)

	cutOffAPI()
	for _, s := range []*site{shop, plugin} {
		require.NoError(t, s.publish(3, stock.Order{IsInvalid: true}))
	}
	shop.await("the dead letters", patience, func() bool { return shop.gauge("idempotent_messages_poisoned_total", anyLabel) == 3 })
	shop.start() // It counts at once, and the first instance within a minute.
	d.awaitTopRow(healthyMiddlewares.with(topRow{deadTile: "orange 3"}), shop.name)
	d.awaitTopRow(healthyPlugin.with(topRow{heldTile: "orange 3"}), plugin.name)
	d.await("a number in the panel", func() bool { return d.unanswered()["Delay from event to effect"] == "" })

	for _, s := range []*site{shop, plugin} {
		s.stopTraffic()
		s.awaitEffects(patience)
		s.toDatabase.Refuse(true)
		defer s.toDatabase.Refuse(false)
		require.NoError(t, s.publish(2, stock.Order{}))
	}
	d.awaitTopRow(healthyMiddlewares.with(topRow{waitingTile: "red 2", deadTile: "orange 3"}), shop.name)
	d.awaitTile(heldTile, unknown, plugin.name)
	d.awaitTile(outputTile, unknown, plugin.name)
	d.await("a warning of unpublished outputs", func() bool {
		return slices.Contains([]string{"orange", "red"}, d.topRow(api.name)[outputTile])
	})
	assert.Empty(t, d.unanswered(), "these panels have had no number, neither in the outage nor before it")
}

// Each service here has only the series that decide. Beside a healthy one, its unknown values must not add up to a green 0.
func TestTopRowShowsNoUnknownValueAsAGreenZero(t *testing.T) {
	t.Parallel()
	const (
		delivering = `idempotent_deliveries_age_seconds{handler="stock"} 0` + "\n" +
			`idempotent_messages_expired_total{handler="stock"} 0` + "\n" +
			`idempotent_subscription_problem{topic="orders",reason="unready"} 0` + "\n"
		handlesFailures = delivering + `idempotent_messages_poisoned_total{poison_topic="dead"} 0` + "\n"
		counts          = `idempotent_dead_letters{poison_topic="dead"} 0` + "\n"
		readsTables     = `idempotent_parked_messages{handler="stock"} 0` + "\n" + `idempotent_outputs_age_seconds{handler="stock"} 0` + "\n"
		everything      = handlesFailures + counts + readsTables
	)
	green := healthyMiddlewares.with(topRow{heldTile: "green 0", outputTile: "green"})
	cases := map[string]struct {
		before, after string // its metrics
		want          topRow // where it differs from green
	}{
		"healthy":   {everything, everything, nil},
		"no_count":  {handlesFailures, handlesFailures, topRow{deadTile: notReported}},
		"plugin":    {delivering + readsTables, delivering + readsTables, topRow{waitingTile: notReported}},
		"watermill": {delivering, delivering, topRow{waitingTile: notReported, deadTile: notReported, heldTile: notReported}},
		"poisoned_without_a_count": {
			handlesFailures, strings.Replace(handlesFailures, `"dead"} 0`, `"dead"} 45`, 1), topRow{deadTile: unknown},
		},
		"lost_broker": {
			everything, strings.Replace(handlesFailures, `"unready"} 0`, `"unready"} 1`, 1) + readsTables,
			topRow{deadTile: unknown, brokerTile: "red 1"},
		},
		"lost_database": {everything, handlesFailures + counts, topRow{heldTile: unknown, outputTile: unknown}},
		"stopped": {everything, "", topRow{
			waitingTile: unknown, deadTile: unknown, heldTile: unknown, outputTile: unknown,
			attemptTile: notReported, brokerTile: unknown, expiredTile: notReported,
		}},
	}
	d := openDashboard(t, slices.Collect(maps.Keys(cases))...)
	for title, shown := range d.topRow(".+") {
		assert.Equal(t, notReported, shown, "%s, without any service", title)
	}
	for job, c := range cases {
		d.serve(job, c.before)
	}
	d.await("a scrape of each job", func() bool { return len(numbers(t, d.url, "idempotent_deliveries_age_seconds")) == len(cases) })
	for job, c := range cases {
		d.serve(job, c.after)
	}
	for job, c := range cases {
		d.awaitTopRow(green.with(c.want), "healthy|"+job)
	}
}

// dashboard asks a real Prometheus what Grafana would.
type dashboard struct {
	*testing.T
	*monitor
	panels   []panel
	answered map[string]bool // the queries that have had a number
}

func openDashboard(t *testing.T, jobs ...string) *dashboard {
	t.Helper()
	m := startMonitorWith(t, os.DevNull, 2*time.Second, jobs)
	return &dashboard{T: t, monitor: m, panels: allPanels(t), answered: map[string]bool{}}
}

// serve makes page the metrics of one of the jobs that the dashboard was opened with.
func (d *dashboard) serve(job, page string) {
	d.targets.Store("/"+job, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/plain; version=0.0.4")
		_, _ = io.WriteString(w, page)
	}))
}

// topRow returns what the top row shows for the jobs that a regular expression matches.
func (d *dashboard) topRow(jobs string) topRow {
	row := topRow{}
	for _, p := range d.panels {
		if p.isInTopRow() {
			values := numbers(d.T, d.url, p.queriesOf(jobs)[0])
			require.LessOrEqual(d, len(values), 1, "the series of %s", p.Title)
			row[p.Title] = p.FieldConfig.Defaults.show(values)
		}
	}
	return row
}

// unanswered runs the queries of all panels for all jobs. By title, it returns those that have never had a number.
func (d *dashboard) unanswered() map[string]string {
	left := map[string]string{}
	for _, p := range d.panels {
		for _, query := range p.queries() {
			if d.answered[query] = answers(d.T, d.url, query) || d.answered[query]; !d.answered[query] {
				left[p.Title] = query
			}
		}
	}
	return left
}

// awaitTopRow also runs every panel's queries in the state that it has waited for.
func (d *dashboard) awaitTopRow(want topRow, jobs string) {
	d.Helper()
	var shown topRow
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); time.Sleep(500 * time.Millisecond) {
		if shown = d.topRow(jobs); maps.Equal(want, shown) {
			break
		}
	}
	require.Equal(d, want, shown, jobs)
	d.unanswered()
}

func (d *dashboard) awaitTile(title, want, jobs string) {
	d.Helper()
	d.await(fmt.Sprintf("%q in %s", want, title), func() bool { return d.topRow(jobs)[title] == want })
}

func (d *dashboard) await(what string, condition func() bool) {
	d.Helper()
	for began := time.Now(); !condition(); time.Sleep(500 * time.Millisecond) {
		require.Less(d, time.Since(began), patience, "waiting for %s", what)
	}
}

// display is how Grafana shows the value of a tile.
type display struct {
	Unit, NoValue string
	Mappings      []struct {
		Options map[string]struct{ Text string }
	}
	Thresholds struct {
		Steps []struct {
			Color string
			Value float64 // The first step has none: it is for lower values, and for no value.
		}
	}
}

// show returns an entry of [topRow] for one value, or for none.
func (d display) show(values []float64) string {
	colour := d.Thresholds.Steps[0].Color
	if len(values) == 0 {
		return colour + " " + d.NoValue
	}
	for _, step := range d.Thresholds.Steps[1:] {
		if values[0] >= step.Value {
			colour = step.Color
		}
	}
	for _, mapping := range d.Mappings {
		if mapped, found := mapping.Options[fmt.Sprint(values[0])]; found {
			return colour + " " + mapped.Text
		}
	}
	if d.Unit == "s" {
		return colour
	}
	return fmt.Sprint(colour, " ", values[0])
}
