package operate_test

import (
	"errors"
	"fmt"
	"html"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const countSkipped = "SELECT COUNT(*) FROM skipped_messages"

// tickAll returns what a list sends with every row ticked and the button of an action pressed.
func (v *visitor) tickAll(list, action string) url.Values {
	v.Helper()
	form := lastForm(v.get(list, wantPage{}))
	form.Set("scope", "picked")
	form.Set("do", action)
	return form
}

// confirmationOf previews a form, and returns the confirmation with a note.
func (v *visitor) confirmationOf(previewPage string, form url.Values, want string) url.Values {
	v.Helper()
	confirmation := lastForm(v.post(previewPage, form, wantPage{text: want}))
	confirmation.Set("note", "because")
	return confirmation
}

// linkTo returns the address of the page's first link with a text.
func linkTo(t testing.TB, page, text string) string {
	t.Helper()
	link := regexp.MustCompile(`href="([^"]+)">` + text + "<").FindStringSubmatch(page)
	require.NotNil(t, link, "there is no link %q:\n%s", text, page)
	return html.UnescapeString(link[1])
}

func TestTickedMessagesAreSkippedThoughRetriesChangeTheirErrors(t *testing.T) {
	t.Parallel()
	for _, list := range []string{"cause=open", "error=attempted", "reason=failed", "handler=stock&reason=failed&cause=open"} {
		t.Run(list, func(t *testing.T) {
			r := onSQLite(t)
			v := r.mount(operate.Act)
			r.holdOrders("order", 14, deduplicator.Failed)
			r.exec("UPDATE held_messages SET cause = 'open', error = 'not attempted'")
			const retry = "UPDATE held_messages SET cause = 'gateway', error = 'bad gateway', reason = 'permanent' WHERE id <= "

			ticked := v.tickAll("held?"+list, "skip")
			r.exec(retry + "1")
			confirmation := v.confirmationOf("preview", ticked, "Skip 14 messages?")
			r.exec(retry + "6")
			v.post("do", confirmation, wantPage{text: "Done: 14 skipped"})
			r.want(14, countSkipped)
		})
	}
}

func TestListOfSomeIDsSelectsOnlyAmongThem(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	v := r.mount(operate.Act)
	r.holdOrders("order", 3, deduplicator.Permanent)
	form := lastForm(strings.ReplaceAll(v.get("held?id=1+2", wantPage{}), `type="checkbox"`, ""))
	form.Set("do", "skip")
	form.Set("scope", "all")
	v.post("preview", form, wantPage{text: "Skip 2 messages?"})
	form.Set("scope", "picked")
	form.Add("id", "2")
	v.post("preview", form, wantPage{text: "Skip 1 message?"})
}

func TestTickedMessageThatIsLeftOutIsNamedWithTheReason(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		v := r.mount(operate.Act)
		r.holdOrders("order", 4, deduplicator.Permanent)
		r.hold("unnumbered", 0, deduplicator.Permanent)
		ticked := v.tickAll("held", "drop")
		r.exec("DELETE FROM held_messages WHERE id = 1")
		preview := v.post("preview", ticked, wantPage{text: "Drop 3 messages?"})
		assert.Contains(r, preview, "order0, event 1: message 1 is no longer stored")
		assert.Contains(r, preview, "unnumbered, unnumbered-0: message 5 has no number")

		confirmation := lastForm(preview)
		confirmation.Set("note", "because")
		r.exec("DELETE FROM held_messages WHERE id = 2")
		r.act(operate.Skip, 1, "order2-1")
		for range 2 { // The second request is that of a double click.
			result := v.post("do", confirmation, wantPage{text: "Only 1 of 3 messages dropped"})
			assert.Contains(r, result, "order1, event 1: message 2 is no longer stored")
			assert.Contains(r, result, "order2, event 1: message 3 was skipped or dropped already")
			assert.NotContains(r, result, "message 4")
			assert.NotContains(r, result, "note ok")
			assert.Contains(r, result, `<span class="count">1<`, "the number of held messages")
		}
	})
}

func TestMessageInFlightIsNamedAndFailsTheCommand(t *testing.T) {
	t.Parallel()
	r := newRig(t, testdb.Open(t, testdb.PGX))
	v := r.mount(operate.Act)
	r.holdOrders("order", 2, deduplicator.Permanent)
	attempt := must(r.db.BeginTx(t.Context(), nil))(t)
	defer func() { _ = attempt.Rollback() }()
	must(attempt.ExecContext(t.Context(), "SELECT id FROM held_messages WHERE id = 2 FOR UPDATE"))(t)

	const named = "order1, event 1: message 2 was in flight"
	skip := []string{"skip", "--handler", "stock", "--note", "why", "--as", "ann", "--yes", "--json"}
	r.held(skip...).wantExit(exitFailed, named, `"changed":1,"left_alone":1`)
	confirmation := v.confirmationOf("preview", v.tickAll("held", "skip"), "Skip 1")
	v.post("do", confirmation, wantPage{status: http.StatusConflict, text: named})
	r.held("retry", "2", "--as", "ann").wantSuccess(named)

	noError(t, attempt.Rollback())
	r.held(skip...).wantSuccess(`"changed":1,"left_alone":0`)
}

func TestScheduledMessageThatWasPublishedMeanwhileIsNamedAndNotInTheLog(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		v := r.mount(operate.Act)
		r.schedule("billing", "first", "second", "third")
		confirmation := v.confirmationOf("preview-cancel", v.tickAll("scheduled", "cancel"), "Cancel 3 scheduled messages?")
		r.exec("DELETE FROM scheduled_messages WHERE message_key = 'second'")
		result := v.post("cancel-scheduled", confirmation, wantPage{text: "Only 2 of 3 scheduled messages cancelled"})
		assert.Contains(r, result, "second for order-1: message 2 is no longer scheduled")
		assert.NotContains(r, v.get("audit", wantPage{text: "third"}), "second")
	})
}

// A trigger stands for the relay, which takes a message between the plan and its transaction.
func TestOutputThatIsPublishedDuringASkipIsNamedAndNotInTheLog(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.storeOutputs(deduplicator.NewOutbox(r.store, nil), "sold", 3)
	r.exec("CREATE TRIGGER relay AFTER INSERT ON actions BEGIN DELETE FROM output_messages WHERE uuid = 'sold-1'; END")
	r.held("outputs", "skip", "--topic", "sold", "--note", "why", "--as", "ann", "--yes").
		wantExit(exitFailed, "done: 2 skipped", "sold-1 for order-1: output 2 is no longer stored")
	assert.NotContains(t, r.mount(viewOnly).get("audit", wantPage{text: "sold-2"}), "sold-1")
}

func TestTickedOutputThatHasNotFailedIsNamedByARetry(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	v := r.mount(operate.Act)
	r.refuse("sold", "down", 1, 2)
	r.exec("UPDATE output_messages SET attempts = 0 WHERE number = 2")
	preview := v.post("preview-outputs", v.tickAll("outputs", "retry"), wantPage{text: "Retry 1 output?"})
	assert.Contains(t, preview, "output 2 has not failed")
	assert.NotContains(t, v.get("outputs?entity=order-2", wantPage{text: "Skip…"}), "Retry…")
}

func TestOutputsSkipTakesExactlyTheExport(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		file := filepath.Join(r.TempDir(), "odrers.jsonl")
		skip := func(content string, more ...string) commandResult {
			noError(r, os.WriteFile(file, []byte(content), 0o600))
			line := []string{"outputs", "skip", "--from-export", file, "--note", "why", "--as", "ann", "--yes"}
			return r.held(append(line, more...)...)
		}
		r.refuse("odrers", "no such topic", 2, 3, 4)
		export := r.held("outputs", "export", "--topic", "odrers").wantSuccess()
		r.refuse("odrers", "no such topic", 1, 5) // The first was committed late.

		skip("", "--topic", "odrers").wantSuccess("no output matches")
		skip(export[:len(export)-10]).wantExit(exitFailed, "line 3 of")
		skip(`{"id":1}`).wantExit(exitFailed, "line 1 of")
		skip(export, "5").wantExit(exitUsage, "either numbers or --from-export")
		r.want(5, "SELECT COUNT(*) FROM output_messages")

		// After a failover, another output has the number 4.
		r.exec("UPDATE output_messages SET stored_at = '2020-01-01 00:00:00' WHERE number = 4")
		skip(export).wantExit(exitFailed, "done: 2 skipped", "output 4 is no longer stored")
		r.want(1+4+5, "SELECT SUM(number) FROM output_messages")
		skip(r.held("outputs", "export").wantSuccess(), "--topic", "odrers").wantSuccess("done: 3 skipped")
	})
}

func TestRepeatedSelectionFlagIsRefused(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.hold("a", 1, deduplicator.Permanent)
	const change = " --note why --as ann --yes"
	for _, line := range []string{
		"skip --entity b --entity a" + change, "retry --handler mail --handler stock", "list --reason failed --reason permanent",
		"export --skipped --skipped=false", "outputs skip --topic a --topic b" + change, "pause --handler a --handler b" + change,
		"settle 1 --not-happened --effect a --effect b" + change,
	} {
		r.held(strings.Fields(line)...).wantExit(exitUsage, "give it once")
	}
	r.want(0, "SELECT COUNT(*) FROM actions")
	r.held(strings.Fields("skip --entity a --entity a" + change)...).wantSuccess("done: 1 skipped")
}

func TestPreviewAndPageSayWhatCannotBeRestored(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		v := r.mount(operate.Act)
		noError(r, operate.ChangeHandler(r.Context(), r.store, operate.Pause, "stock", "ann", "")) // The page need not wait.
		r.hold("passed", 1, deduplicator.Permanent)
		r.hold("both", 1, deduplicator.Permanent)
		r.hold("both", 2, deduplicator.Permanent)
		r.act(operate.Skip, 3, "passed-1", "both-1", "both-2")
		r.exec("UPDATE entity_sequences SET last_number = 2 WHERE entity = 'passed'")
		const cause = "message 1 is event 1 of passed, whose sequence is already at 2"

		assert.NotContains(r, v.get("message?id=1", wantPage{text: cause}), "Restore…")
		v.get("message?id=3", wantPage{text: "Restore…"})
		r.held("restore", "1", "2", "3", "--dry-run", "--json").wantSuccess(cause, `"selected":2`)
		preview := v.post("preview", v.tickAll("held?skipped=true", "restore"), wantPage{text: "Restore 2 messages?"})
		assert.Contains(r, preview, cause)
		v.post("do", lastForm(preview), wantPage{text: "Done: 2 restored"})
		r.held("restore", "1", "--as", "ann").wantExit(exitFailed, cause)
	})
}

func TestPageOffersNeitherEraseNorSettlingWhereTheyAreRefused(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	v := r.mount(operate.Act)
	r.hold("a", 1, deduplicator.Unknown)
	r.hold("a", 2, deduplicator.Behind)
	r.exec("INSERT INTO external_effects (idempotency_key, consumer_name, message_key, effect, state, token, lease_until," +
		" attempts, first_tried_at) VALUES ('5f1c', 'stock', 'a-1', 'charge', 'unknown', '', '2020-01-01', 1, '2020-01-01')")
	assert.Contains(t, v.get("message?id=1", wantPage{text: "It happened"}), "Erase…")
	assert.NotContains(t, v.get("message?id=2", wantPage{text: "handle it first"}), "Erase…")

	r.act(operate.Skip, 1, "a-1")
	assert.NotContains(t, v.get("message?id=1", wantPage{text: "Restore…"}), "It happened")
	assert.NotContains(t, r.held("show", "1").wantSuccess(), "held settle")
	r.held("settle", "1", "--not-happened", "--as", "ann", "--yes").wantExit(exitFailed, "held restore 1")
}

func TestConfirmationThatIsSentTwiceActsOnceAndShowsItsSuccess(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		// Two consoles stand for two instances behind a load balancer.
		v, other := r.mount(operate.Act), r.mount(operate.Act)
		noError(r, operate.ChangeHandler(r.Context(), r.store, operate.Pause, "stock", "bob", "")) // The page need not wait.
		r.holdOrders("order", 2, deduplicator.Permanent)
		r.refuse("sold", "down", 1)
		r.schedule("billing", "timeout")
		for i, step := range []struct{ list, action, preview, change, want string }{
			{"held", "retry", "preview", "do", "Done: 2 retried"},
			{"held", "skip", "preview", "do", "Done: 2 skipped"},
			{"held?skipped=true", "restore", "preview", "do", "Done: 2 restored"},
			{"held", "erase", "preview", "do", "Done: 2 erased"},
			{"outputs", "skip", "preview-outputs", "change-outputs", "Done: 1 skipped"},
			{"scheduled", "cancel", "preview-cancel", "cancel-scheduled", "Done: 1 cancelled"},
		} {
			confirmation := v.confirmationOf(step.preview, v.tickAll(step.list, step.action), "?</h1>")
			var clicks sync.WaitGroup
			for _, instance := range []*visitor{v, other} {
				clicks.Go(func() { instance.post(step.change, confirmation, wantPage{text: step.want}) })
			}
			clicks.Wait()
			v.post(step.change, confirmation, wantPage{text: step.want})
			r.want(i+1, "SELECT COUNT(*) FROM actions WHERE person = 'ann'")
		}
	})
}

func TestSecondClickOnARetryShowsWhatHasBecomeOfIt(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	v := r.mount(operate.Act)
	r.run()
	r.broken.Store("a", middleware.Permanent(errors.New("no such product")))
	r.publish("order", 1, "a")
	confirmation := v.confirmationOf("preview", v.tickAll("held", "retry"), "Retry 1")
	v.post("do", confirmation, wantPage{text: "Done: 1 retried"})
	r.await(1, "SELECT COUNT(*) FROM held_messages WHERE due_at IS NULL")
	page := v.post("do", confirmation, wantPage{text: "It has failed again"})
	assert.NotContains(t, page, `class="note ok" role="status"`)
	r.want(1, "SELECT COUNT(*) FROM actions WHERE person = 'ann'")
}

func TestAllThatMatchNamesTheBlockedMessagesThatItLeavesOut(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	v := r.mount(operate.Act)
	r.hold("order", 1, deduplicator.Permanent)
	r.hold("order", 2, deduplicator.Behind)
	for list, title := range map[string]string{"held?entity=order": "Skip 1 message?", "held?reason=behind": "No message to skip"} {
		form := v.tickAll(list, "skip")
		form.Set("scope", "all")
		assert.Regexp(t, `blocked by an earlier message[^<]*\(message 2, behind\)`, v.post("preview", form, wantPage{text: title}))
	}
	r.held("skip", "--entity", "order", "--note", "because", "--yes").wantSuccess("(message 2, behind)", "done: 1 skipped")
}

// A browser's Back button can return to a page with the token that it has already sent.
func TestFormThatIsSentAgainMuchLaterShowsNoSuccess(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	v := r.mount(operate.Act)
	r.holdOrders("order", 2, deduplicator.Permanent)
	confirmation := v.confirmationOf("preview", v.tickAll("held", "retry"), "Retry 2")
	v.post("do", confirmation, wantPage{text: "Done: 2 retried"})
	r.exec("UPDATE actions SET acted_at = '2020-02-03 04:05:06'")
	v.post("do", confirmation, wantPage{status: http.StatusConflict, text: "sent this form already, at 2020-02-03 04:05"})
	r.want(1, "SELECT COUNT(*) FROM actions")
}

func TestAnotherButtonOfTheSamePageIsNoRepeat(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.join(r.store, "stock", "orders")
	v := r.mount(operate.Act)
	form := lastForm(v.get(overviewPage, wantPage{}))
	require.NotEmpty(t, form.Get("token"))
	for _, step := range []struct{ action, banner string }{{"pause", "Done: paused stock."}, {"resume", "Done: resumed stock."}} {
		form.Set("do", step.action)
		v.post("do", form, wantPage{text: step.banner})
	}
	r.want(0, "SELECT COUNT(*) FROM handler_controls WHERE paused")
}

func TestPreviewHasAnAddressAndLeadsBackToItsList(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	v := r.mount(operate.Act)
	r.holdOrders("a long name, such as that of a tenant and an order ", 101, deduplicator.Permanent)
	for list, title := range map[string]string{
		"held?after=100&handler=stock": "Skip 1 message?", "held?reason=permanent": "Skip 100",
	} {
		answer, preview := v.open("preview", v.tickAll(list, "skip"))
		assert.Regexp(t, "^"+regexp.QuoteMeta(list)+"&ticked=", linkTo(t, preview, "Cancel"))
		assert.Equal(t, http.MethodGet, answer.Request.Method)
		v.get("preview?"+answer.Request.URL.RawQuery, wantPage{text: title})
	}
	for _, foreign := range []string{"//example.com/held", "javascript:alert(1)", "https://example.com/?held"} {
		preview := v.get("preview?do=skip&id=1&back="+url.QueryEscape(foreign), wantPage{})
		assert.Equal(t, "held", linkTo(t, preview, "Cancel"))
	}
	r.want(0, countSkipped)
}

func TestWarningNamesItsMessages(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	v := r.mount(operate.Act)
	r.holdOrders("order", 25, deduplicator.Permanent)
	r.hold("paid", 1, deduplicator.Unknown)
	r.hold("late", 3, deduplicator.Missing)
	const risky = "paid, event 1 (message 26, effect_unknown)"
	v.post("preview", v.tickAll("held", "retry"), wantPage{text: "That applies to " + risky + "."})
	v.post("preview", v.tickAll("held", "skip"), wantPage{text: "not skipped: late, event 3 (message 27, predecessor_missing)."})
	r.held("retry", "--dry-run").wantSuccess("Left out: 1 message: " + risky)
}

// The operator wants to close a gap. If the gap closes by itself, the same skip would give the message up.
func TestSkipOfAGapSparesTheMessageOnceItIsHeldForAnotherReason(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	v := r.mount(operate.Act)
	r.hold("a", 3, deduplicator.Missing)
	r.hold("b", 3, deduplicator.Missing)
	confirmation := v.confirmationOf("preview", v.tickAll("held", "skip"), "earlier events are missing")
	r.exec("UPDATE held_messages SET reason = 'failed' WHERE id = 2")
	v.post("do", confirmation, wantPage{text: "b, event 3: message 2 is now held as failed"})
	r.want(0, countSkipped)
}

func TestResultOfARetryTellsASlowHandlerFromNone(t *testing.T) {
	t.Parallel()
	for instances, want := range []string{"No instance runs its handler", "Its retry has not ended yet"} {
		t.Run(fmt.Sprint(instances, " instances"), func(t *testing.T) {
			t.Parallel()
			r := onSQLite(t)
			if instances > 0 {
				r.join(r.store, "stock", "orders")
			}
			r.hold("a", 1, deduplicator.Permanent)
			page := r.mount(operate.Act).post("do", url.Values{"do": {"retry"}, "id": {"1"}}, wantPage{text: want})
			assert.Equal(t, instances == 0, strings.Contains(page, `class="note warn" role="status"`))
			assert.NotContains(t, page, `class="note ok" role="status"`)
		})
	}
}
