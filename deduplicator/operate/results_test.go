package operate_test

import (
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
)

// confirmWhile sends a confirmation, and runs the statement once the action is in the audit log. The statement stands for
// a service that runs the messages at once, however busy the machine is.
func (v *visitor) confirmWhile(statement, page string, form url.Values) string {
	v.Helper()
	v.exec("CREATE TRIGGER service AFTER UPDATE OF messages ON actions WHEN NEW.messages > OLD.messages BEGIN " + statement + "; END")
	defer v.exec("DROP TRIGGER service")
	return v.post(page, form, wantPage{})
}

func TestSkipCountsTheMessagesThatRunInsteadApart(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.whileRunning(orderings["Sequence"], (*rig).holdAroundGaps)
	v := r.mount(operate.Act)
	confirmation := v.confirmationOf("preview", v.tickAll("held", "skip"), "Skip 4 messages?")
	result := v.confirmWhile("DELETE FROM held_messages WHERE message_key IN ('a3', 'b3')", "do", confirmation)
	assert.Contains(t, result, "Done: 2 skipped, 2 processed.")
	v.post("do", confirmation, wantPage{text: "Done: 2 skipped, 2 processed."}) // a double click
	for _, page := range []string{"audit", overviewPage} {
		v.get(page, wantPage{text: "2 skipped, 2 processed"})
	}
	log := v.get("audit", wantPage{})
	assert.Regexp(t, `>a3<.*>processed<`, log)
	assert.Regexp(t, `>c1<.*>skipped<`, log)
	assert.Equal(t, 2, must(operate.Deeds(t.Context(), r.store, 1))(t)[0].Messages)
}

func TestReleasedMessageIsCalledProcessedOnlyOnceItIs(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.hold("a", 3, deduplicator.Missing)
		r.hold("b", 3, deduplicator.Missing)
		r.hold("c", 1, deduplicator.Permanent)
		r.broken.Store("b-3", errBug)
		noError(r, operate.ChangeHandler(r.Context(), r.store, operate.Pause, "stock", "ann", ""))
		skip := []string{"skip", "--handler", "stock", "--note", "lost", "--as", "ann", "--yes"}
		r.held(skip...).wantSuccess("done: 1 skipped, 2 released to run. Messages of a paused handler wait")
		v := r.mount(viewOnly)
		v.get("audit", wantPage{text: "1 skipped, 2 released to run"})

		noError(r, operate.ChangeHandler(r.Context(), r.store, operate.Resume, "stock", "ann", ""))
		r.run(orderings["Sequence"]...)
		r.await(1, "SELECT COUNT(*) FROM effects")
		r.await(1, "SELECT COUNT(*) FROM held_messages WHERE reason = 'permanent'")
		for _, action := range []operate.Action{operate.Skip, operate.Erase} {
			r.act(action, 1, "b-3")
			v.get("audit", wantPage{text: "1 skipped, 1 processed, 1 released to run"})
		}
	})
}

func TestReleasedMessagesAreCountedAcrossTransactions(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.holdMany(heldRows{handler: "stock", reason: "predecessor_missing", count: 502})
	r.exec("UPDATE held_messages SET entity = id, position = 3")
	r.held("skip", "--handler", "stock", "--note", "lost", "--as", "ann", "--yes", "--json").
		wantSuccess(`"changed":502,"left_alone":0,"released":502`)
	r.mount(viewOnly).get("audit", wantPage{text: "0 skipped, 502 released to run"})
}

func TestAuditLogCountsNoProcessedMessagesUnlessItNamesAllReleasedOnes(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.holdMany(heldRows{handler: "stock", reason: "predecessor_missing", count: 120})
	r.exec("UPDATE held_messages SET entity = id, message_key = id, position = 3")
	r.held("skip", "--handler", "stock", "--note", "lost", "--as", "ann", "--yes", "--json").wantSuccess()
	r.exec("INSERT INTO processed_messages (consumer_name, message_key, processed_at)" +
		" SELECT consumer_name, message_key, held_at FROM held_messages")
	r.exec("DELETE FROM held_messages")
	page := r.mount(viewOnly).get("audit", wantPage{text: "0 skipped, 120 released to run"})
	assert.Equal(t, 100, strings.Count(page, ">processed<"))
}

func TestResultOfARetryIsGreenOnlyIfAllHaveSucceeded(t *testing.T) {
	t.Parallel()
	const fail = " SET attempts = attempts + 1"
	for _, c := range []struct{ list, preview, change, service, class, says string }{
		{"held", "preview", "do", "UPDATE held_messages" + fail, "bad", "They have failed again."},
		{"held", "preview", "do", "DELETE FROM held_messages", "ok", "They are no longer held."},
		{
			"held", "preview", "do", "DELETE FROM held_messages WHERE id = 1; UPDATE held_messages" + fail,
			"bad", "1 is no longer held. 1 has failed again.",
		},
		{"outputs", "preview-outputs", "change-outputs", "UPDATE output_messages" + fail, "bad", "They have failed again."},
		{"outputs", "preview-outputs", "change-outputs", "DELETE FROM output_messages", "ok", "They have left the outbox."},
	} {
		t.Run(c.list+" "+c.says, func(t *testing.T) {
			t.Parallel()
			r := onSQLite(t)
			r.holdOrders("order", 2, deduplicator.Permanent)
			r.refuse("sold", "down", 1, 2)
			v := r.mount(operate.Act)
			page := v.confirmWhile(c.service, c.change, v.confirmationOf(c.preview, v.tickAll(c.list, "retry"), "Retry 2"))
			assert.Contains(t, page, `class="note `+c.class+`" role="status">Done: 2 retried. `+c.says)
		})
	}
}

func TestOldAddressOfAResultShowsNoBanner(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.holdOrders("order", 2, deduplicator.Permanent)
	v := r.mount(operate.Act)
	answer, page := v.open("do", v.confirmationOf("preview", v.tickAll("held", "skip"), "Skip 2"))
	assert.Contains(t, page, "Done: 2 skipped")
	old := regexp.MustCompile(`\d{10}`).ReplaceAllString(answer.Request.URL.RawQuery, "1600000000") // its Unix time
	assert.NotContains(t, v.get("held?"+old, wantPage{}), "Done:")
}

func TestOverviewLeadsToThePreviewOfOutputs(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.refuse("freight", "no such topic", 1, 2, 3)
		r.refuse("freight", "too large", 4)
		r.exec("UPDATE output_messages SET attempts = 0 WHERE number = 3")
		v := r.mount(operate.Act)
		overview := v.get(overviewPage, wantPage{text: "and 1 other error"})
		form := lastForm(overview)
		form.Set("do", "skip")
		actions := regexp.MustCompile(`<form method="post" action="([^"]+)"`).FindAllStringSubmatch(overview, -1)
		preview := v.post(actions[len(actions)-1][1], form, wantPage{text: "Skip 3 outputs?"})
		for _, want := range []string{"to freight", "order-1", "no such topic", "export them first"} {
			assert.Contains(r, preview, want)
		}
		assert.Equal(r, "./", linkTo(r, preview, "Cancel"))
		r.want(4, "SELECT COUNT(*) FROM output_messages")
	})
}

// Without its field "output", the form of an earlier release's overview would select all held messages.
func TestFormForOneOutputChangesNoHeldMessage(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.hold("a", 1, deduplicator.Permanent)
	form := url.Values{"do": {"retry"}, "output": {"7"}, "stored": {"1"}}
	for _, page := range []string{"preview", "do"} {
		r.mount(operate.Act).post(page, form, wantPage{status: http.StatusBadRequest, text: "reload it"})
	}
	r.want(0, countDue)
}

func TestSkipWarnsOfAnOutageWhereverItsMessagesAre(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		const warning = "looks like an outage"
		r.holdOrders("bad", 1, deduplicator.Permanent)
		r.holdMany(heldRows{handler: "stock", reason: "failed", count: 10})
		v, skip := r.mount(operate.Act), []string{"skip", "--handler", "stock", "--note", "why", "--dry-run"}
		assert.NotContains(r, v.post("preview", v.tickAll("held", "skip"), wantPage{text: "Skip 11"}), warning)
		assert.NotContains(r, r.held(skip...).wantSuccess(), warning)

		r.holdMany(heldRows{handler: "stock", reason: "failed", count: 110})
		r.exec("UPDATE held_messages SET error = 'status 503' WHERE reason = 'failed'")
		v.post("preview", v.tickAll("held", "skip"), wantPage{text: "21 more messages are held for the same error as 99 of these: “status 503”"})
		r.held(skip...).wantSuccess("120 of these messages are held for the same error", warning)
		assert.NotContains(r, r.held("skip", "1", "--note", "why", "--dry-run").wantSuccess(), warning)
	})
}

func TestLineBreakInANoteIsNoControlCharacter(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.hold("a", 1, deduplicator.Permanent)
	r.join(r.store, "stock", "orders")
	v := r.mount(operate.Act)
	const note = "paid by phone\r\nsee the ticket"
	v.post("do", url.Values{"do": {"skip"}, "id": {"1"}, "note": {note}}, wantPage{text: "paid by phone see the ticket"})
	v.post("do", url.Values{"do": {"pause"}, "handler": {"stock"}, "note": {note}}, wantPage{text: "Done: paused"})
	shown := []string{r.held("show", "1").wantSuccess(), r.held("doctor").output}
	for _, page := range []string{overviewPage, "audit", "held?skipped=true", "message?id=1"} {
		shown = append(shown, v.get(page, wantPage{}))
	}
	for _, text := range shown {
		assert.Contains(t, text, "paid by phone see the ticket")
		assert.NotContains(t, text, "⟨000D⟩")
	}
}

func TestBackToThePreviewOfAFinishedActionIsNoError(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.hold("a", 1, deduplicator.Permanent)
	r.refuse("sold", "down", 1)
	r.schedule("billing", "timeout")
	v := r.mount(operate.Act)
	for _, step := range []struct{ list, action, preview, change string }{
		{"held", "skip", "preview", "do"},
		{"held?skipped=true", "erase", "preview", "do"},
		{"outputs", "skip", "preview-outputs", "change-outputs"},
		{"scheduled", "cancel", "preview-cancel", "cancel-scheduled"},
	} {
		answer, preview := v.open(step.preview, v.tickAll(step.list, step.action))
		confirmation := lastForm(preview)
		confirmation.Set("note", "because")
		v.post(step.change, confirmation, wantPage{text: "Done: 1 "})
		page := v.get(fmt.Sprint(step.preview, "?", answer.Request.URL.RawQuery), wantPage{text: "Nothing is left to " + step.action})
		assert.False(t, strings.Contains(page, "Nothing has changed"), step.list)
	}
}
