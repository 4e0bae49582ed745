// Package alerts records a service's metrics, and has promtool evaluate docs/grafana/alerts.yml on them.
package alerts

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// interval is the time between two scrapes, and between two evaluations of the alerts.
const interval = 15 * time.Second

// Recording is what Prometheus would have stored of one instance.
type Recording struct {
	t       *testing.T
	scrape  func() string
	began   time.Time
	scrapes []map[string]float64 // by series
}

// NewRecording begins an empty recording. Scrape returns the instance's metrics in Prometheus's text format, or "" if
// it is down.
func NewRecording(t *testing.T, scrape func() string) *Recording {
	t.Helper()
	if _, err := exec.LookPath("promtool"); err != nil {
		need.Missing(t, "promtool", err)
	}
	return &Recording{t: t, scrape: scrape, began: time.Now(), scrapes: []map[string]float64{nil}}
}

// Record scrapes the instance every 15 s until duration has passed.
func (r *Recording) Record(duration time.Duration) {
	for end := time.Now().Add(duration); time.Now().Before(end); {
		time.Sleep(time.Until(r.began.Add(r.length() + interval)))
		r.scrapes = append(r.scrapes, r.parse(r.scrape()))
	}
}

func (r *Recording) length() time.Duration { return time.Duration(len(r.scrapes)-1) * interval }

func (r *Recording) parse(page string) map[string]float64 {
	values := map[string]float64{}
	for line := range strings.Lines(page) {
		if !strings.HasPrefix(line, "idempotent_") && !strings.HasPrefix(line, "messaging_") {
			continue
		}
		space := strings.LastIndexByte(line, ' ')
		value, err := strconv.ParseFloat(strings.TrimSpace(line[space:]), 64)
		require.NoError(r.t, err)
		if strings.Contains(line, "_timestamp_seconds{") {
			value -= float64(r.began.Unix()) // promtool's clock starts at 0.
		}
		values[strings.Replace(line[:space], "{", `{job="shop",instance="a",`, 1)] = value
	}
	return values
}

// RequireFired ends the test unless exactly these alerts have fired at some time.
func (r *Recording) RequireFired(names ...string) {
	r.t.Helper()
	r.requireAlerts(`last_over_time(ALERTS{alertstate="firing"}[1d])`, names)
}

// RequireFiring ends the test unless exactly these alerts fire at the last scrape.
func (r *Recording) RequireFiring(names ...string) {
	r.t.Helper()
	r.requireAlerts(`ALERTS{alertstate="firing"}`, names)
}

// RequireAnswers ends the test unless each PromQL query returns a series at the last scrape.
func (r *Recording) RequireAnswers(queries ...string) {
	r.t.Helper()
	var grouped []string
	for _, query := range queries {
		grouped = append(grouped, "group("+query+")")
	}
	r.evaluate("{labels: '{}', value: 1}", grouped...)
}

const ruleTest = `
rule_files: [%q]
evaluation_interval: %[2]s
tests:
  - interval: %[2]s
    input_series: %s
    promql_expr_test:
`

func (r *Recording) requireAlerts(query string, names []string) {
	r.t.Helper()
	var want []string
	for _, name := range names {
		want = append(want, fmt.Sprintf(`{labels: '{alertname=%q}', value: 1}`, name))
	}
	r.evaluate(strings.Join(want, ", "), "group by (alertname) ("+query+")")
}

// evaluate ends the test unless each query returns these samples at the last scrape.
func (r *Recording) evaluate(samples string, queries ...string) {
	r.t.Helper()
	input := r.inputSeries()
	require.NotEmpty(r.t, input, "no metric was scraped")
	encoded, err := json.Marshal(input)
	require.NoError(r.t, err)

	rules := filepath.Join(baseline.CurrentRoot(r.t), "docs/grafana/alerts.yml")
	test := fmt.Appendf(nil, ruleTest, rules, interval, encoded)
	for _, query := range queries {
		test = fmt.Appendf(test, "      - {expr: %q, eval_time: %s, exp_samples: [%s]}\n", query, r.length(), samples)
	}
	file := filepath.Join(r.t.TempDir(), "test.yml")
	require.NoError(r.t, os.WriteFile(file, test, 0o600))
	out, err := exec.CommandContext(r.t.Context(), "promtool", "test", "rules", file).CombinedOutput()
	require.NoError(r.t, err, "%s", out)
}

type series struct {
	Name   string `json:"series"`
	Values string `json:"values"`
}

func (r *Recording) inputSeries() (all []series) {
	names := map[string]bool{}
	for _, scrape := range r.scrapes {
		for name := range scrape {
			names[name] = true
		}
	}
	for name := range names {
		values := make([]string, len(r.scrapes))
		for i, scrape := range r.scrapes {
			values[i] = "stale"
			if value, found := scrape[name]; found {
				values[i] = strconv.FormatFloat(value, 'f', -1, 64)
			}
		}
		all = append(all, series{name, strings.Join(values, " ")})
	}
	return all
}
