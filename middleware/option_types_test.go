package middleware_test

import (
	"reflect"
	"runtime"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
)

// The compiler accepts an argument if its type implements the parameter's, so this test asks the same of each option's
// function and each constructor.
func TestOptionCompilesOnlyWhereItHasAnEffect(t *testing.T) {
	t.Parallel()
	constructors := []struct {
		name     string
		function reflect.Type
	}{
		{"failures", reflect.TypeOf(middleware.NewFailureHandling)},
		{"partitioning", reflect.TypeOf(middleware.NewPartitioning)},
		{"deduplication", reflect.TypeOf(middleware.NewDeduplication)},
		{"stale", reflect.TypeOf(middleware.NewStaleRejection)},
		{"plugin", reflect.TypeOf(middleware.Deduplicate)},
	}
	for want, options := range map[string][]any{
		"plugin": {
			middleware.KeepOrder, middleware.Sequence, middleware.SequenceFromFirstSeen, middleware.Groups,
			middleware.ChainTransactions, middleware.CircuitBreaker, middleware.BreakerKey, middleware.ReportErrors,
			middleware.KeepContext, middleware.PassDelays,
		},
		"partitioning":        {middleware.Lanes},
		"partitioning plugin": {middleware.Concurrency},
		"failures plugin":     {middleware.Retry, middleware.AckDeadline},
		"deduplication stale": {middleware.Outbox},
		"deduplication plugin": {
			middleware.RejectStale, middleware.RejectReplayed, middleware.Trail,
		},
		"failures partitioning plugin":                     {middleware.AnyOrder},
		"deduplication stale plugin":                       {middleware.Fingerprint, middleware.NoDatabaseEffects, middleware.InTransaction},
		"failures deduplication stale plugin":              {middleware.Observe, telemetry.Report, telemetry.ReportStore},
		"failures partitioning deduplication stale plugin": {middleware.Handlers, middleware.ExceptHandlers, middleware.Logger},
	} {
		for _, option := range options {
			var takers []string
			for _, c := range constructors {
				if reflect.TypeOf(option).Out(0).AssignableTo(c.function.In(c.function.NumIn() - 1).Elem()) {
					takers = append(takers, c.name)
				}
			}
			if got := strings.Join(takers, " "); got != want {
				t.Errorf("%s compiles for %q, want %q", runtime.FuncForPC(reflect.ValueOf(option).Pointer()).Name(), got, want)
			}
		}
	}
}
