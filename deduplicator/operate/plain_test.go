package operate_test

import (
	"errors"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// onPlainMiddlewares runs the handler "stock" under the plain middlewares. When it returns, the event "good" of order-1
// has arrived three times, and the event "bad" of order-2 is poisoned.
func onPlainMiddlewares(t *testing.T) *rig {
	t.Helper()
	r := onSQLite(t)
	poisonQueue := gochannel.NewGoChannel(gochannel.Config{}, nil)
	t.Cleanup(func() { noError(t, poisonQueue.Close()) })
	deadLetters := must(poisonQueue.Subscribe(t.Context(), "poison"))(t)
	router, quiet := r.routerOf("stock", watermill.NopLogger{}), middleware.Logger(watermill.NopLogger{})
	router.AddMiddleware(
		must(middleware.NewFailureHandling(r.store, poisonQueue, r.broker, "poison", quiet))(t),
		must(middleware.NewDeduplication(r.store, byID, quiet))(t),
	)
	routers.Run(t, router)

	r.broken.Store("bad", middleware.Permanent(errors.New("no such product")))
	for range 3 {
		r.publish("order-1", 1, "good")
	}
	r.publish("order-2", 1, "bad")
	require.Equal(t, "bad", wait.Receive(t, "the dead letter", deadLetters).Metadata.Get("event_id"))
	r.want(1, "SELECT COUNT(*) FROM effects")
	return r
}

// pagesOfMessages are the console's pages on which an operator looks for a failed event.
var pagesOfMessages = []string{overviewPage, "held", "held?handler=stock", "held?find=good", "entity?id=order-2"}

// commandsOfMessages are the command lines with which an operator looks for a failed event or repairs it, with their
// exit codes.
var commandsOfMessages = map[string]int{
	"": exitOK, "doctor --strict": exitOK, "list": exitOK, "export": exitOK, "follow": exitOK, "find good": exitOK,
	"retry": exitOK, "skip --handler stock --note why": exitOK,
	"show 1": exitFailed, "retry 1": exitFailed, "erase 1 --note why": exitFailed, "settle 1 --not-happened --note why": exitFailed,
}

func TestConsoleAndCommandNameThePoisonQueueOfThePlainMiddlewares(t *testing.T) {
	t.Parallel()
	r := onPlainMiddlewares(t)
	for _, page := range pagesOfMessages {
		r.mount(viewOnly).get(page, wantPage{text: "poisoned list"})
	}
	for line, code := range commandsOfMessages {
		output := r.held(strings.Fields(line)...).wantExit(code)
		assert.Equal(t, 1, strings.Count(output, "poisoned list"), "held %s:\n%s", line, output)
	}
}

// They hold a message that another middleware has acked too early, and that then fails.
func TestNoPageClaimsThatThePlainMiddlewaresHoldNoMessages(t *testing.T) {
	t.Parallel()
	r := onPlainMiddlewares(t)
	r.holdWith("acked", nil)
	assert.NotContains(t, r.mount(viewOnly).get(overviewPage, wantPage{text: "1 message is held"}), "hold no messages")
	assert.NotContains(t, r.held().wantSuccess("1 message is held"), "hold no messages")
}

func TestConsoleAndCommandNameNoPoisonQueueUnderThePlugin(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.run()
	r.publish("order-1", 1, "good")
	r.await(1, "SELECT COUNT(*) FROM handler_reports")
	for _, page := range pagesOfMessages {
		assert.NotRegexp(t, "poison|plain middlewares", r.mount(viewOnly).get(page, wantPage{}), page)
	}
	for line, code := range commandsOfMessages {
		assert.NotRegexp(t, "poison|plain middlewares", r.held(strings.Fields(line)...).wantExit(code), line)
	}
	assert.NotContains(t, r.held("pause", "--handler", "stock").wantSuccess(), "plain middlewares")
	assert.NotContains(t, r.held("doctor").wantSuccess("was paused"), "plain middlewares")
}

// The plugin can have a poison queue too, from before a move, so this needs no plain middleware.
func TestSearchWithoutResultNamesThePoisonQueue(t *testing.T) {
	t.Parallel()
	for _, r := range []*rig{onSQLite(t), onPlainMiddlewares(t)} {
		output := r.held("find", "bad").wantExit(exitFailed, `"bad" is unknown`)
		assert.Equal(t, 1, strings.Count(output, "poisoned list"), output)
		r.mount(viewOnly).get("held?find=bad", wantPage{text: "A poison queue is not searched"})
	}
}

func TestOverviewShowsNoFigureThatThePlainMiddlewaresDoNotReport(t *testing.T) {
	t.Parallel()
	r := onPlainMiddlewares(t)
	page := r.mount(viewOnly).get(overviewPage, wantPage{})
	assert.Contains(t, page, "<h1>Nothing is held; dead letters are not shown</h1>")
	assert.Contains(t, page, `Duplicates ignored</dt><dd class="big">–</dd>`)
	assert.Contains(t, page, "cover neither the handlers nor the poison queue")
	assert.NotContains(t, page, `class="note ok"`, "the checks are green")
	assert.NotContains(t, page, "No message was processed")
}

func TestOverviewSaysWhatItsFiguresOmitIfBothModesShareTheTables(t *testing.T) {
	t.Parallel()
	r := onPlainMiddlewares(t)
	r.join(r.store, "billing", "orders")
	const omission = "No message was processed in the last minute. That omits the plain middlewares."
	assert.Contains(t, r.mount(viewOnly).get(overviewPage, wantPage{text: omission}), "started, only under the plugin")
	r.held().wantSuccess(omission)
}

func TestDoctorNamesTheChecksThatCannotSeeThePlainMiddlewares(t *testing.T) {
	t.Parallel()
	onPlainMiddlewares(t).held("doctor").wantSuccess("unseen   instances, breaker,", "waits", "send no heartbeats")
}

func TestDoctorCallsNoUnseenCheckOK(t *testing.T) {
	t.Parallel()
	assert.Contains(t, onPlainMiddlewares(t).held("doctor").wantSuccess(),
		"ok       database, engine, renames, paused, retries, held, effects, outputs, scheduled, transactions\n")

	underThePlugin := onSQLite(t)
	underThePlugin.run()
	assert.Regexp(t, `(?m)^ok .*instances, .*breaker, .*waits`, underThePlugin.held("doctor").wantSuccess())
}

func TestScriptsGetNoRemarkAboutThePlainMiddlewares(t *testing.T) {
	t.Parallel()
	r := onPlainMiddlewares(t)
	assert.Empty(t, operate.Findings(t.Context(), r.store))
	for _, line := range []string{"--json", "doctor --strict --json", "list --json", "follow --json"} {
		assert.Empty(t, r.held(strings.Fields(line)...).wantSuccess(), line)
	}
	var stdout, stderr strings.Builder
	require.Equal(t, exitOK, operate.RunSplit(t.Context(), r.store, &stdout, &stderr, "export"))
	assert.Empty(t, stdout.String())
}

func TestPauseSaysThatThePlainMiddlewaresIgnoreIt(t *testing.T) {
	t.Parallel()
	const ignored = "plain middlewares ignore"
	r := onPlainMiddlewares(t)
	r.held("pause", "--handler", "stock").wantExit(exitFailed, ignored)
	r.held("reset-breaker", "--handler", "stock", "--yes").wantSuccess(ignored)
	r.held("pause", "--handler", "stock", "--yes").wantSuccess(ignored)
	r.publish("order-3", 1, "during-the-pause")
	r.want(2, "SELECT COUNT(*) FROM effects")

	r.held("doctor").wantSuccess("stock was paused", ignored)
	overviews := []string{r.held().wantSuccess(), r.mount(viewOnly).get(overviewPage, wantPage{})}
	for _, overview := range overviews {
		assert.Contains(t, overview, ignored)
		assert.NotRegexp(t, `No message was processed|"(Per minute|Instances)">0`, overview)
	}
}
