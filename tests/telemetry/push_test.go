package telemetry_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/sdk/resource"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

// Of three instances, one has a stalled shard and a waiting message. The test writes the series that a receiver of OTLP
// would store. Promtool cannot delay a sample's arrival, so a late sample gets a later timestamp.
func TestPushedMetricsFireAlertsOnlyWithTheManualsSettings(t *testing.T) {
	printed := func(variable string) string {
		match := regexp.MustCompile(variable + `=(\S+)`).FindStringSubmatch(manual.Read(t, metricsPage))
		require.NotNil(t, match, "the manual does not set %s", variable)
		return match[1]
	}
	interval := time.Duration(must(strconv.Atoi(printed("OTEL_METRIC_EXPORT_INTERVAL")))(t)) * time.Millisecond
	attributes := printed("OTEL_RESOURCE_ATTRIBUTES")

	for name, c := range map[string]struct {
		attributes string
		interval   time.Duration
		alerts     []string
	}{
		"as printed":           {attributes, interval, []string{"DependencyIsUnavailable", "TopicIsNotRead"}},
		"no instance id":       {"", interval, []string{"DependencyIsUnavailable"}},
		"the default interval": {attributes, time.Minute, []string{"TopicIsNotRead"}},
	} {
		t.Run(name, func(t *testing.T) {
			stored := pushedSeries{}
			for pod, value := range []string{"1", "0", "0"} {
				t.Setenv("OTEL_RESOURCE_ATTRIBUTES", strings.ReplaceAll(c.attributes, "$HOSTNAME", fmt.Sprint("pod-", pod)))
				id, _ := resource.Environment().Set().Value("service.instance.id")
				for _, format := range []string{
					problemMetric + `{job="shop",instance=%q,topic="orders",reason="stalled"}`,
					`idempotent_waiting_messages{job="shop",instance=%q,handler="stock",reason="unavailable"}`,
				} {
					stored.push(fmt.Sprintf(format, id.AsString()), value, pod, c.interval)
				}
			}
			stored.requireFired(t, c.alerts)
		})
	}
}

const pushedSeconds = 5 * 60

// pushedSeries has each series' value for every second, in promtool's notation.
type pushedSeries map[string][]string

// push adds a sample in each interval, from the second start on. Every other sample is late.
func (p pushedSeries) push(name, value string, start int, interval time.Duration) {
	const delay = 20
	if p[name] == nil {
		p[name] = slices.Repeat([]string{"_"}, pushedSeconds+delay)
	}
	for i, second := 0, start; second < pushedSeconds; i, second = i+1, second+int(interval.Seconds()) {
		p[name][second+i%2*delay] = value
	}
}

const pushTest = `
rule_files: [%q]
evaluation_interval: 15s
tests:
  - interval: 1s
    input_series: [%s]
    promql_expr_test:
      - expr: group by (alertname) (last_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: %ds
        exp_samples: [%s]
`

func (p pushedSeries) requireFired(t *testing.T, alerts []string) {
	t.Helper()
	if _, err := exec.LookPath("promtool"); err != nil {
		need.Missing(t, "promtool", err)
	}
	var input, want []byte
	for name, values := range p {
		input = fmt.Appendf(input, "{series: %q, values: %q},", name, strings.Join(values, " "))
	}
	for _, alert := range alerts {
		want = fmt.Appendf(want, "{labels: '{alertname=%q}', value: 1},", alert)
	}
	ruleFile, testFile := must(filepath.Abs(filepath.Join(grafana, "alerts.yml")))(t), filepath.Join(t.TempDir(), "test.yml")
	require.NoError(t, os.WriteFile(testFile, fmt.Appendf(nil, pushTest, ruleFile, input, pushedSeconds, want), 0o600))
	out, err := exec.CommandContext(t.Context(), "promtool", "test", "rules", testFile).CombinedOutput()
	require.NoError(t, err, "%s", out)
}
