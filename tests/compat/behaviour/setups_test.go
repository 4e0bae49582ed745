package behaviour_test

import (
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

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
	newSetUp("plain", "plain"),
	newSetUp("plain-three", "plain-three"),
	newSetUp("plugin", "timeout", "plugin"),
	newSetUp("keep-order", "timeout", "keep-order"),
	newSetUp("return-errors", "poison", "retry", "timeout", "return-errors"),

	newSetUp("breaker", "poison", "retry and breaker", "timeout", "deduplication"),
	newSetUp("breaker-return-errors", "poison", "retry and breaker", "timeout", "return-errors"),
	newSetUp("earlier-middleware", "poison", "timeout", "provider", "deduplication"),
	newSetUp("excepted", "poison", "timeout", "excepted"),
	newSetUp("second-router", "second router", "timeout", "deduplication"),
	newSetUp("only-permanent", "poison permanent", "timeout", "deduplication"),
	newSetUp("foreign-late-poison", "timeout", "deduplication", "foreign poison"),

	newSetUp("failure-handling", "failure-handling"),
	newSetUp("entities", "entities"),
}

// variants are the remaining set-ups that a manual has printed.
func variants() []setUp {
	all := []setUp{
		newSetUp("plain-outbox", "poison", "retry", "timeout", "plain-outbox"),
		newSetUp("unfiltered-return-errors", "poison all", "retry", "timeout", "return-errors"),
		newSetUp("batch", "timeout", "batch-plugin", "batch"),
	}
	for _, excerpt := range pluginVariants {
		all = append(all, newSetUp(excerpt.Name, "timeout", excerpt.Name))
	}
	for _, excerpt := range append(slices.Concat(plainVariants, manyHandlers, limitedMiddlewares, wholeServices), plainReadModel) {
		all = append(all, newSetUp(excerpt.Name, excerpt.Name, "timeout"))
	}
	return all
}

// rareSetUps occur only in named cases.
var rareSetUps = []setUp{
	newSetUp("late-poison", "timeout", "deduplication", "late poison"),
	newSetUp("no-poison-queue", "plain-three", "no poison queue"),
	newSetUp("open-breaker", "poison", "open breaker", "timeout", "deduplication"),
	newSetUp("timeout-first", "poison", "timeout", "retry", "deduplication"),
	newSetUp("timeout-first-return-errors", "poison", "timeout", "retry", "return-errors"),
	{name: "two-tables", steps: []string{"two-tables", "plain"}},
}

// firstReleases has the excerpts, and the set-ups of the same names, whose API some compared release lacks.
var firstReleases = map[string]baseline.Release{
	"two-tables": baseline.Commit31e430e, "failure-handling": baseline.Commit3d541e2,
	"plain-read-model": baseline.Commit25ff907, "plain-many-handlers": baseline.Commit44a8dc1,
	"plugin-beside-plain": baseline.Commit44a8dc1, "plain-two-limits": baseline.Commit44a8dc1,
	"plain-whole-states": baseline.Commit44a8dc1, "plain-tenants": baseline.Commit8a4e8f7,
	"plain-adopting": baseline.Commit8a4e8f7,
}

func existsIn(release baseline.Release, name string) bool {
	first, isRecent := firstReleases[name]
	if slices.ContainsFunc(excerpts[baseline.Commit25ff907], func(e manual.Excerpt) bool { return e.Name == name }) {
		first, isRecent = baseline.Commit25ff907, true
	}
	return !isRecent || release == checkout || release.AtLeast(first)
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
	plugin    = printed("plugin", "guides/ordering.md", "middleware.RejectStale(")
	plain     = printed("plain", "guides/middlewares.md", "PoisonQueueWithFilter(",
		manual.Replace(`MaxRetries: 5, InitialInterval: 100 \*`, "MaxRetries: 2, InitialInterval:"),
		shortTimeout, withOutbox)

	shortTimeout = manual.Replace(`watermillmw.Timeout\(.*?\)`, "timeout")
	withOutbox   = manual.Replace(`middleware.NewDeduplication`, "newDeduplication") // if the handler returns messages

	// The program has a handler of its own.
	withoutHandler = manual.Replace(`(?s)router.AddConsumerHandler.*`, "")
)

func pluginWith(name, option string) manual.Excerpt {
	return plugin.Edited(name, manual.Replace(`store, key,`, "store, key, middleware."+option+","))
}

var pluginVariants = []manual.Excerpt{
	printed("readme", "../README.md", "middleware.Deduplicate(", withoutHandler),
	printed("cloudevents", "guides/keys.md", "FromCloudEvent()"),
	printed("debezium", "guides/keys.md", "FromDebezium(", manual.Replace(`.*skipTombstones.*`, "")),
	printed("per-handler", "guides/handlers.md", "middleware.ExceptHandlers(", manual.Replace(`, "metrics"`, "")),
	printed("in-transaction", "guides/middlewares.md", "InTransaction("),
	printed("sequence", "guides/ordering.md", "middleware.Sequence("),
	{Name: "numbered", Page: "guides/ordering.md", Marker: "RejectReplayed(", Then: "publisher = numbered"},
	printed("read-model", "guides/read-models.md", "ReadHistory(", withoutHandler, manual.Replace(`balances_v1`, "stock")),
	printed("retry-policy", "guides/retries.md", "middleware.Retry("),
	printed("breaker-key", "guides/retries.md", "middleware.BreakerKey("),
	printed("concurrency", "guides/throughput.md", "middleware.Concurrency("),
	printed("two-stores", "guides/transactions.md", "deduplicator.Isolation("),
	printed("telemetry", "operations/metrics.md", "telemetry.Report(", manual.Replace(`(?s)http.Handle\(.*`, "")),
	printed("shared-tx", "start/adopting.md", "InTransaction("),
	printed("cqrs", "start/adopting.md", "FromUUID()"),
	pluginWith("groups", "Groups(50)"),
	pluginWith("chained", "ChainTransactions()"),
}

// printedPlain is a set-up with NewFailureHandling, which gets the program's poison topic and shorter retries.
func printedPlain(name, page, marker string, edits ...manual.Edit) manual.Excerpt {
	quickRetries := manual.Replace(`"orders.stock.poison"|topic\+".poison"`,
		`"orders.poison", middleware.Retry(middleware.RetryPolicy{MaxAttempts: 3, ImmediateBackoff: time.Millisecond})`)
	return printed(name, page, marker, append(edits, quickRetries, withOutbox)...)
}

// printedEntities is a set-up with Concurrency, from the line that begins with start.
func printedEntities(name, page, start string, edits ...manual.Edit) manual.Excerpt {
	excerpt := printedPlain(name, page, "NewFailureHandling(",
		manual.Replace(`must\(middleware.NewPartitioning`, "timeout, $0"),
		manual.Replace(`(?s)status := router.*status.AddMiddleware`, "router.AddMiddleware")).Edited(name, edits...)
	excerpt.Part = `(?s)` + start + `.*?NewStaleRejection[^\n]*`
	return excerpt
}

var plainVariants = []manual.Excerpt{
	printedEntities("plain-getting-started", "start/getting-started.md", "router.AddMiddleware",
		manual.Replace(`eventID`, "key"), manual.Replace(`orderID`, "entity")),
	printedPlain("plain-cloudevents", "guides/keys.md", "FromCloudEvent()"),
	printedPlain("plain-in-transaction", "guides/middlewares.md", "InTransaction("),
	printedPlain("plain-numbered", "guides/ordering.md", "RejectReplayed(", manual.Replace(`numbered :=`, "publisher =")),
	printedPlain("plain-two-stores", "guides/transactions.md", "deduplicator.Isolation("),
	printedPlain("plain-telemetry", "operations/metrics.md", "telemetry.Report(", manual.Replace(`(?s)http.Handle\(.*`, "")),
	printedPlain("plain-shared-tx", "start/adopting.md", "InTransaction("),
	printedPlain("plain-cqrs", "start/adopting.md", "FromUUID()"),
}

var plainReadModel = printedPlain("plain-read-model", "guides/read-models.md", "ReadHistory(", withoutHandler,
	manual.Replace(`balances_v1`, "stock"), manual.Replace(`deposits\.balances`, "orders.stock"),
	manual.Replace(`"account"`, `"order_id"`))

// manyHandlers select handlers by name, which here is always that of the program's one handler.
var manyHandlers = []manual.Excerpt{
	printedPlain("plain-many-handlers", "guides/many-handlers.md", "Handlers(statusHandler)",
		manual.Replace(`(?s).*(router.AddMiddleware)`, "$1"), manual.Replace(`\*prefix\+".warehouse`, `"orders.stock`),
		manual.Replace(`messageID`, "key"), manual.Replace(`orderID`, "entity"), manual.Replace(`statusHandler`, `"stock"`)),
	printedPlain("plugin-beside-plain", "guides/many-handlers.md", "Handlers(waiting...)",
		manual.Replace(`poisonTopic`, `"orders.stock.poison"`), manual.Replace(`warehouse-shipments`, "stock"),
		manual.Replace(`messageID`, "key"), manual.Replace(`orderID`, "entity")),
}

// limitedMiddlewares apply a middleware to only some handlers or types.
var limitedMiddlewares = []manual.Excerpt{
	printedPlain("plain-two-limits", "guides/transactions.md", "middleware.Concurrency(12)", manual.Replace(`orderID`, "entity")),
	{
		Name: "plain-whole-states", Page: "guides/many-handlers.md", Marker: "Handlers(ordersHandler)",
		Edits: []manual.Edit{
			// The block follows the deduplication, and all of the program's events have the whole state.
			manual.Replace(`^`, `for _, step := range []string{"poison", "retry", "deduplication"} { check(steps[step]()) };`),
			manual.Replace(`slices.Contains\(wholeStateTypes, .*\)`, "true"),
			manual.Replace(`orderID`, "entity"), manual.Replace(`ordersHandler`, `"stock"`),
		},
	},
}

// wholeServices are the middlewares of the services in Tenants and Adopting.
var wholeServices = []manual.Excerpt{
	printedPlain("plain-tenants", "guides/tenants.md", "InTransaction(",
		manual.Replace(`setTenant`, "setLocalTenant"), // An earlier manual has another function of that name.
		manual.Replace(`poisonTopic`, `"orders.stock.poison"`)),
	printedPlain("plain-adopting", "start/adopting.md", "poisonSubscriber",
		manual.Replace(`(?s).*(router.AddMiddleware.*?\n\t\)).*`, "$1"), shortTimeout,
		manual.Replace(`poisonPublisher, poisonSubscriber`, "publisher, subscriber"),
		manual.Replace(`, middleware.Outbox\(outbox\)`, "")),
}

// excerpts are listed under a release whose manual has them.
var excerpts = map[baseline.Release][]manual.Excerpt{
	baseline.Commit51db3e4: {plain.Edited("plain-three")},
	baseline.Commit31e430e: append([]manual.Excerpt{
		allTables, plain, plugin, pluginWith("return-errors", "ReturnErrors()"),
		allTables.Edited("two-tables", manual.Replace(`Open\(ctx, db\)`, "Open(ctx, db, deduplicator.MinimalTables())")),
		printed("keep-order", "guides/ordering.md", "middleware.KeepOrder("),
		printed("plain-outbox", "guides/middlewares.md", "middleware.Outbox("),
		printed("batch-plugin", "guides/throughput.md", "middleware.Batch(", withoutHandler),
	}, pluginVariants...),
	baseline.Commit3d541e2: {
		printedPlain("failure-handling", "guides/middlewares.md", "NewFailureHandling(",
			manual.Replace(`"status"`, `"stock"`), shortTimeout),
	},
	baseline.Commit25ff907: append([]manual.Excerpt{printedEntities("entities", "../README.md", "eventID :=")}, plainVariants...),
	baseline.CommitF72175e: {plainReadModel},
	baseline.CommitA427951: manyHandlers,
	baseline.Commit77c5640: limitedMiddlewares,
	baseline.Commit46c961b: wholeServices,
}

// This fails when a release is added whose manual has a new set-up.
func TestEverySetUpOfTheLastManualIsCompared(t *testing.T) {
	// The pages name the extractors differently.
	sameNames := strings.NewReplacer("eventID", "key", `deduplicator.FromMetadata("event_id")`, "key", "orderID", "order")
	var compared string
	for release, excerpts := range excerpts {
		root := release.SharedCheckout(t)
		for _, excerpt := range excerpts {
			compared += sameNames.Replace(excerpt.Block(t, root))
		}
	}
	root, protects := baseline.Latest(1)[0].SharedCheckout(t), regexp.MustCompile(`middleware\.(Deduplicate|New\w+)\(.*`)
	for _, page := range append(must(filepath.Glob(root+"/docs/*/*.md"))(t), root+"/README.md") {
		code := sameNames.Replace(strings.Join(manual.Blocks(t, page), ""))
		for _, call := range protects.FindAllString(code, -1) {
			call, _, _ = strings.Cut(call, " //")
			if !strings.Contains(compared, strings.TrimRight(call, "),")) {
				t.Errorf("add this set-up of %s to setups_test.go: %s", filepath.Base(page), call)
			}
		}
	}
}
