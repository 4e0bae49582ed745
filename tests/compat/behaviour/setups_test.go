package behaviour_test

import (
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

// setUp names the steps that protect the program's router: excerpts, and those of testdata/program/steps.go.
type setUp struct {
	name  string
	steps []string
}

func newSetUp(name string, steps ...string) setUp {
	return setUp{name: name, steps: append([]string{allTables.Name}, steps...)}
}

// mainSetUps are the printed ones that differ in how they treat failures, and deviations from those.
var mainSetUps = []setUp{
	newSetUp("readme", "readme"),
	newSetUp("many-handlers", "many-handlers"),
	newSetUp("adopting", "adopting"),
	newSetUp("watermill-retry", "watermill-retry"),
	newSetUp("plugin", "timeout", "plugin"),
	newSetUp("keep-order", "timeout", "keep-order"),

	newSetUp("earlier-middleware", "failure handling", "timeout", "provider", "deduplication"),
	newSetUp("excepted", "failure handling", "timeout", "excepted"),
	newSetUp("breaker", "failure handling", "breaker", "timeout", "deduplication"),
}

// variants are the remaining set-ups of the manual.
func variants() []setUp {
	all := []setUp{
		newSetUp("outbox", "failure handling", "timeout", "outbox"),
		newSetUp("whole-states", "failure handling", "timeout", "deduplication", "whole-states"),
		newSetUp("batch", "timeout", "batch-plugin", "batch"),
	}
	for _, excerpt := range plainVariants {
		all = append(all, newSetUp(excerpt.Name, excerpt.Name))
	}
	for _, excerpt := range pluginVariants {
		all = append(all, newSetUp(excerpt.Name, "timeout", excerpt.Name))
	}
	return all
}

// rareSetUps occur only in named cases. Most have Watermill's PoisonQueue, with which existing services adopt the library.
var rareSetUps = []setUp{
	newSetUp("watermill-breaker", "poison", "retry", "breaker", "timeout", "deduplication"),
	newSetUp("watermill-earlier-middleware", "poison", "timeout", "provider", "deduplication"),
	newSetUp("watermill-excepted", "poison", "timeout", "excepted"),
	newSetUp("second-router", "second router", "timeout", "deduplication"),
	newSetUp("only-permanent", "poison permanent", "timeout", "deduplication"),
	newSetUp("foreign-late-poison", "timeout", "deduplication", "foreign poison"),
	newSetUp("late-poison", "timeout", "deduplication", "late poison"),
	newSetUp("no-poison-queue", "watermill-retry", "no poison queue"),
	newSetUp("open-breaker", "poison", "open breaker", "timeout", "deduplication"),
	newSetUp("timeout-first", "poison", "timeout", "retry", "deduplication"),
	{name: "two-tables", steps: []string{"two-tables", "readme"}},
}

func stepsOf(name string) []string {
	all := slices.Concat(mainSetUps, variants(), rareSetUps)
	return all[slices.IndexFunc(all, func(s setUp) bool { return s.name == name })].steps
}

func printed(name, page, marker string, edits ...manual.Edit) manual.Excerpt {
	return manual.Excerpt{Name: name, Page: page, Marker: marker, Edits: edits}
}

var (
	allTables = manual.Excerpt{Name: "store", Page: "operations/databases.md", Marker: "pgxstore.OpenDB(", Then: "useStore(db, store)"}
	plugin    = printed("plugin", "plugin/setup.md", "middleware.RejectStale(")

	shortTimeout = manual.Replace(`watermillmw.Timeout\(.*?\)`, "timeout")
	withOutbox   = manual.Replace(`middleware.NewDeduplication`, "newDeduplication") // if the handler returns messages
	quickRetries = manual.Replace(`NewFailureHandling\(store, \w+, \w+, [^,)]+`,
		`NewFailureHandling(store, publisher, subscriber, "orders.poison", quickRetries`)

	// The program has a handler of its own, which takes every type.
	withoutHandler = manual.Replace(`(?s)router.AddConsumerHandler.*`, "")
	anyType        = manual.Replace(`onlyTypes.*`, "")
)

// printedPlain is a set-up with NewFailureHandling, which gets the program's poison topic and shorter retries.
func printedPlain(name, page, marker string, edits ...manual.Edit) manual.Excerpt {
	return printed(name, page, marker, append(edits, quickRetries, shortTimeout, withOutbox)...)
}

// printedWithStaleRejection is such a set-up from the line that begins with start, up to its stale rejection.
func printedWithStaleRejection(name, page, start string) manual.Excerpt {
	excerpt := printedPlain(name, page, "NewFailureHandling(",
		manual.Replace(`(?s)status := router.*status.AddMiddleware`, "router.AddMiddleware"))
	excerpt.Part = `(?s)` + start + `.*?NewStaleRejection[^\n]*`
	return excerpt
}

const manyHandlersPage = "guides/many-handlers.md"

var plainVariants = []manual.Excerpt{
	printedWithStaleRejection("guide", "guides/middlewares.md", "eventID :="),
	printedWithStaleRejection("getting-started", "start/getting-started.md", "router.AddMiddleware"),
	printedPlain("cloudevents", "guides/keys.md", "FromCloudEvent()"),
	printedPlain("numbered", "guides/producers.md", "RejectReplayed(", manual.Replace(`numbered :=`, "publisher =")),
	printedPlain("telemetry", "operations/running.md", "telemetry.Report(", manual.Replace(`(?s)http.Handle\(.*`, "")),
	printedPlain("shared-tx", "start/adopting.md", "InTransaction("),
	printedPlain("tenants", "guides/tenants.md", "InTransaction("),
	printedPlain("two-stores", manyHandlersPage, "deduplicator.Isolation("),
	printedPlain("plugin-beside-plain", manyHandlersPage, "Handlers(waiting...)", anyType,
		manual.Replace(`warehouse-shipments`, "stock")),
	printedPlain("read-model", "guides/read-models.md", "ReadHistory(", withoutHandler, manual.Replace(`balances_v1`, "stock"),
		manual.Replace(`os.Getenv\("\w+"\)`, strconv.Quote(time.Now().UTC().Format(time.DateOnly)))),
}

func pluginWith(name, option string) manual.Excerpt {
	return plugin.Edited(name, manual.Replace(`store, key,`, "store, key, middleware."+option+","))
}

var pluginVariants = []manual.Excerpt{
	printed("debezium", "plugin/setup.md", "FromDebezium(", manual.Replace(`.*skipTombstones.*`, "")),
	printed("sequence", "plugin/setup.md", "middleware.Sequence("),
	printed("per-handler", "plugin/setup.md", "middleware.ExceptHandlers(", manual.Replace(`, "metrics"`, "")),
	printed("retry-policy", "plugin/running.md", "middleware.Retry("),
	printed("breaker-key", "plugin/running.md", "middleware.BreakerKey("),
	printed("concurrency", "plugin/throughput.md", "middleware.Concurrency("),
	pluginWith("groups", "Groups(50)"),
	pluginWith("chained", "ChainTransactions()"),
}

// excerpts are blocks of the last release's manual.
var excerpts = slices.Concat(plainVariants, pluginVariants, []manual.Excerpt{
	allTables, plugin,
	allTables.Edited("two-tables", manual.Replace(`Open\(ctx, db\)`, "Open(ctx, db, deduplicator.MinimalTables())")),
	printedWithStaleRejection("readme", "../README.md", "orderID :="),
	printedPlain("many-handlers", manyHandlersPage, "MessageType:", anyType, manual.Replace(`(?s).*(router.AddMiddleware)`, "$1")),
	printedPlain("adopting", "start/adopting.md", "poisonSubscriber",
		manual.Replace(`(?s).*(router.AddMiddleware.*?\n\t\)).*`, "$1"), manual.Replace(`, middleware.Outbox\(outbox\)`, "")),
	printed("watermill-retry", "reference/other-middlewares.md", "PoisonQueueWithFilter(", shortTimeout, withOutbox,
		manual.Replace(`(?s)func addRetry.*?error {(.*?)return nil\n}`, "$1"), // its body
		manual.Replace(`MaxRetries: 5, InitialInterval: 100 \*`, "MaxRetries: 2, InitialInterval:"),
		manual.Replace(`orders.stock.poison`, "orders.poison")),
	{Name: "outbox", Page: "guides/middlewares.md", Marker: "middleware.Outbox(", Then: "router.AddMiddleware(deduplication)"},
	printed("whole-states", manyHandlersPage, "Handlers(ordersHandler)", manual.Replace(`ordersHandler`, `"stock"`),
		manual.Replace(`slices.Contains\(wholeStateTypes, .*\)`, "true")), // All of the program's events have the whole state.
	printed("keep-order", "plugin/setup.md", "middleware.KeepOrder("),
	printed("batch-plugin", "plugin/throughput.md", "middleware.Batch(", withoutHandler),
})

// This fails when a release becomes the last one, and its manual has a new set-up.
func TestEverySetUpOfTheLastManualIsCompared(t *testing.T) {
	root, protects := baseline.Last.SharedCheckout(t), regexp.MustCompile(`middleware\.(Deduplicate|New\w+)\(.*`)
	var compared strings.Builder
	for _, excerpt := range excerpts {
		compared.WriteString(excerpt.Block(t, root))
	}
	for _, page := range append(must(filepath.Glob(root+"/docs/*/*.md"))(t), root+"/README.md") {
		for _, call := range protects.FindAllString(strings.Join(manual.Blocks(t, page), ""), -1) {
			if !strings.Contains(compared.String(), call) {
				t.Errorf("add this set-up of %s to setups_test.go: %s", filepath.Base(page), call)
			}
		}
	}
}
