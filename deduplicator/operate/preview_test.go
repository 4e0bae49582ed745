package operate_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// holdOrders holds one event each of n orders whose names begin with prefix, and returns their ids.
func (r *rig) holdOrders(prefix string, n int, reason deduplicator.Reason) (ids []string) {
	r.Helper()
	for i := range n {
		r.hold(fmt.Sprint(prefix, i), 1, reason)
		ids = append(ids, fmt.Sprint(r.id(fmt.Sprint(prefix, i, "-1"))))
	}
	return ids
}

func TestWarningsCoverMessagesThatThePreviewDoesNotList(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	ids := r.holdOrders("order", 20, deduplicator.Permanent)
	skip := []string{"skip", "--handler", "stock", "--note", "bad import", "--dry-run"}
	retry := append([]string{"retry", "--dry-run"}, ids...)
	assert.NotContains(t, r.held(skip...).wantSuccess(), "earlier events are missing")
	assert.NotContains(t, r.held(retry...).wantSuccess(), "may repeat an effect")

	r.hold("late", 3, deduplicator.Missing)
	r.held(skip...).wantSuccess("earlier events are missing")
	r.held(append(retry, r.holdOrders("paid", 1, deduplicator.Unknown)...)...).wantSuccess("may repeat an effect")
}

func TestScriptThatRepeatsUntilNothingIsLeftAloneGetsPastTheLimit(t *testing.T) {
	operate.LowerLimit(t, 3)
	r := onSQLite(t)
	ids := r.holdOrders("order", 7, deduplicator.Permanent)
	byIDs := append([]string{"skip", "--note", "bad import", "--yes"}, ids...)
	r.held(byIDs...).wantExit(exitFailed, "only 3 of these 7 messages", "the limit of one action")

	skip := []string{"skip", "--handler", "stock", "--note", "bad import", "--yes"}
	r.held(append(skip, "--json", "--dry-run")...).wantSuccess(`"selected":7`)
	r.held(append(skip, "--json")...).wantExit(exitFailed, "More messages match", `"changed":3,"left_alone":4`)
	r.held(skip...).wantExit(exitFailed, "done: 3 skipped. The limit has left out 1 message")
	assert.NotContains(t, r.held(append(skip, "--json")...).wantSuccess(`"changed":1,"left_alone":0`), "More")

	restore := append([]string{"restore", "--json"}, ids...)
	assert.NotContains(t, r.held(restore...).wantExit(exitFailed, `"changed":3,"left_alone":4`), "not skipped")
	r.held(restore...).wantExit(exitFailed, `"changed":3,"left_alone":1`, "message 3 is held, and not skipped")
	r.held(restore...).wantSuccess(`"changed":1,"left_alone":0`)
	r.want(7, "SELECT COUNT(*) FROM held_messages")
}

func TestRetryBeyondTheLimitSparesMessagesThatAreHeldLater(t *testing.T) {
	operate.LowerLimit(t, 3)
	r := onSQLite(t)
	v := r.mount(operate.Act)
	r.holdOrders("old", 5, deduplicator.TooOld)
	all := url.Values{"do": {"retry"}, "scope": {"all"}, "reason": {"too_old"}}
	confirmation := lastForm(v.post("preview", all, wantPage{text: "Retry more than 3 messages?"}))
	r.holdOrders("new", 2, deduplicator.TooOld)
	v.post("do", confirmation, wantPage{text: "Done: 5 retried"})
	r.want(0, countDue+" WHERE entity LIKE 'new%'")
}

func TestPreviewOfNoMessageHasNoButton(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.hold("a", 1, deduplicator.TooOld)
	page := r.mount(operate.Act).post("preview", url.Values{"do": {"retry"}, "scope": {"all"}}, wantPage{text: "Left out: 1 message"})
	assert.NotContains(t, page, "<button")
}

// A script that repeats its command until nothing is left alone must also end when it adds --dry-run.
func TestDryRunCountsItsSelectionAndLeavesNothingToRepeat(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.holdOrders("order", 2, deduplicator.Permanent)
	r.refuseOutput(0)
	for line, selected := range map[string]int{
		"retry": 2, "skip --handler stock --note why": 2, "retry --handler mail": 0, "outputs retry": 1, "retry --output 7": 1,
	} {
		r.held(strings.Fields(line+" --dry-run --json")...).
			wantSuccess(`"changed":0,"left_alone":0`, fmt.Sprintf(`"selected":%d}`, selected))
	}
	assert.NotContains(t, r.held("retry", "--json").wantSuccess(`"changed":2`), "selected")
}

// The service runs message 2 between the preview and the action, and holds it for another reason.
func TestMessageThatNeedsANewWarningFailsTheCommand(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ line, reason string }{
		{"skip --handler stock --yes", "predecessor_missing"},
		{"retry 1 2", "crashing"},
		{"skip --handler stock", "predecessor_missing"},
	} {
		t.Run(c.line, func(t *testing.T) {
			r := onSQLite(t)
			r.hold("a", 1, deduplicator.Permanent)
			r.hold("b", 3, deduplicator.Permanent)
			var output string
			screen := writerFunc(func(text string) {
				if output += text; strings.HasPrefix(text, "They are") {
					r.exec("UPDATE held_messages SET reason = '" + c.reason + "' WHERE id = 2")
				}
			})
			args := strings.Fields(c.line + " --note why --as ann")
			assert.Equal(t, exitFailed, operate.RunAt(t.Context(), r.store, strings.NewReader("y\n"), screen, args...), output)
			assert.Contains(t, output, "done: 1 ")
			assert.Contains(t, output, "message 2 is now held as "+c.reason)
			r.want(0, countDue+" WHERE id = 2")

			// The next run has the warning, and takes the message.
			r.held(append(args, "--yes", "--json")...).wantSuccess(`"left_alone":0`)
			r.want(1, countDue+" WHERE id = 2")
		})
	}
}

func TestOneClickRetriesNoRiskyMessage(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	v := r.mount(operate.Act)
	r.hold("a", 1, deduplicator.Failed)
	const atOnce = `value="retry" formaction="do"`
	click := lastForm(v.get("message?id=1", wantPage{text: atOnce}))
	click.Set("do", "retry")

	// The service retries the message while its page is open.
	r.exec("UPDATE held_messages SET reason = 'effect_unknown', due_at = NULL")
	v.post("do", click, wantPage{status: http.StatusConflict, text: "message 1 is now held as effect_unknown"})
	r.want(0, countDue)

	assert.NotContains(t, v.get("message?id=1", wantPage{text: "Retry…"}), atOnce)
	noError(t, operate.ChangeHandler(t.Context(), r.store, operate.Pause, "stock", "ann", "")) // The page need not wait.
	confirmation := lastForm(v.post("preview", click, wantPage{text: "may repeat an effect"}))
	v.post("do", confirmation, wantPage{text: "Done: 1 retried"})
}

func TestRefusedRetrySucceedsAfterANewPreviewOfItsFilter(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.holdOrders("order", 2, deduplicator.Permanent)
	plan := must(operate.Preview(t.Context(), r.store, operate.Retry, operate.Filter{IDs: []int64{1, 2}}))(t)
	r.exec("UPDATE held_messages SET reason = 'crashing' WHERE id = 2")
	changed, left, err := operate.Do(t.Context(), r.store, plan, "ann", "")
	assert.ErrorIs(t, err, operate.ErrRefused)
	assert.Equal(t, []int{1, 1}, []int{changed, left})

	plan = must(operate.Preview(t.Context(), r.store, operate.Retry, plan.Filter))(t)
	_, _, err = operate.Do(t.Context(), r.store, plan, "ann", "")
	noError(t, err)
	r.want(2, countDue)
}

func TestSkipRefusesAMessageThatWouldRunOnlySinceThePreview(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	v := r.mount(operate.Act)
	r.hold("a", 1, deduplicator.Permanent)
	r.hold("a", 3, deduplicator.Missing)
	r.hold("b", 1, deduplicator.Permanent)
	page := v.post("preview", url.Values{"do": {"skip"}, "id": {"1 2 3"}}, wantPage{text: "They are never processed"})
	confirmation := lastForm(page)
	confirmation.Set("note", "cancelled")

	r.act(operate.Skip, 1, "a-1") // A colleague comes first.
	v.post("do", confirmation, wantPage{text: "message 2 is now held as predecessor_missing"})
	r.want(1, "SELECT last_number FROM entity_sequences WHERE entity = 'a'")
	r.want(2, "SELECT COUNT(*) FROM skipped_messages")
}

func TestInterruptEndsThePrompt(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.hold("a", 1, deduplicator.Permanent)
	keyboard, keys := io.Pipe()
	defer func() { _ = keys.Close() }()
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	var output string
	screen := writerFunc(func(text string) {
		if output += text; strings.Contains(text, "[y/N]") {
			interrupt()
		}
	})
	code := make(chan int, 1)
	go func() {
		code <- operate.RunAt(ctx, r.store, keyboard, screen, "skip", "1", "--note", "why", "--as", "ann")
	}()
	assert.Equal(t, exitFailed, wait.Receive(t, "the end of the command", code))
	assert.Contains(t, output, "[y/N] \nheld: nothing changed")
}
