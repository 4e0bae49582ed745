package console_test

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/membership"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// trouble opens the circuit breaker of billing and those of seven keys of webhook, and pauses mail.
func (q *quiet) trouble(t *testing.T) {
	t.Helper()
	testdb.NoError(t, operate.ChangeHandler(t.Context(), q.store, operate.Pause, "mail", "bob", ""))
	member := testdb.Must(core.StoreOf(q.store).Join(t.Context(), "billing", "orders"))(t)
	t.Cleanup(member.Leave)
	webhook := testdb.Must(core.StoreOf(q.store).Join(t.Context(), "webhook", "orders"))(t)
	t.Cleanup(webhook.Leave)
	open := []scheduler.OpenKey{{Key: hostile, Cause: hostile, Since: time.Now()}, {Key: longUUID, Since: time.Now()}}
	membership.ReportOpenKeys(webhook, func(int) (int, []scheduler.OpenKey) { return 7, open })
	member.SetBreaker(membership.Breaker{Open: true, Cause: "503 " + hostile, Since: time.Now()})
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		instances := testdb.Must(core.StoreOf(q.store).Instances(t.Context()))(t)
		if slices.ContainsFunc(instances, func(i membership.Instance) bool { return i.Breaker.Open }) &&
			slices.ContainsFunc(instances, func(i membership.Instance) bool { return i.OpenKeys.Count > 0 }) {
			return
		}
	}
	t.Fatal("no heartbeat reports the circuit breaker")
}

// submit runs a script that leads to another page, and checks a part of that page's text.
func (p *tab) submit(script, want string) {
	p.Helper()
	p.load(func() { p.run(script, nil) })
	var text string
	p.run("document.querySelector('main').innerText", &text)
	if !strings.Contains(text, want) {
		p.Fatalf("after %s the page lacks %q:\n%s", script, want, text)
	}
}

func (p *tab) typeInto(selector, text string) {
	p.Helper()
	p.run("document.querySelector(`"+selector+"`).focus()", nil)
	p.call("Input.insertText", fields{"text": text})
}

func TestOnCallActions(t *testing.T) {
	t.Parallel()
	q := newQuiet(t)
	p, db := openTab(t, q.site), q.store.DB()
	q.trouble(t)
	click := func(selector, want string) {
		t.Helper()
		p.submit("document.querySelector(`"+selector+"`).click()", want)
	}
	const billing = "SELECT COUNT(*) FROM handler_controls WHERE consumer_name = 'billing' AND "

	p.open(q.site)
	click("button[value=reset-breaker]", "ann reset the circuit breaker of billing")
	testdb.Want(t, db, 1, billing+"breaker_resets = 1")
	click("tbody tr:has(.sub a) button[value=reset-breaker]", "ann reset the circuit breaker of webhook")
	click("button[value=pause]", "Pause billing?")
	testdb.Want(t, db, 0, billing+"paused")
	p.typeInto("textarea", "provider maintenance")
	click(".confirm button", "ann paused billing: “provider maintenance”")
	testdb.Want(t, db, 1, billing+"paused")
	click("button[value=resume]", "ann resumed billing")
	testdb.Want(t, db, 0, billing+"paused")

	q.hold(t)
	claim := core.Claim{Handler: "billing", Key: "6"}
	testdb.Must(core.StoreOf(q.store).Process(t.Context(), claim, func(context.Context, *core.Tx) error { return nil }))(t)
	for key, want := range map[string]string{"6": "billing\tprocessed", "7": "has held it since", "<b>8": "<b>8 is unknown"} {
		p.typeInto("#find", key)
		p.submit("document.querySelector('#find').form.requestSubmit()", want)
	}
	for _, problem := range p.problems {
		t.Error(problem)
	}
}

func TestSecondOperatorsAnswerIsRefusedOnceTheCallWasMadeAgain(t *testing.T) {
	t.Parallel()
	q := newQuiet(t)
	q.hold(t)
	first, second, db := openTab(t, q.site), openTab(t, q.site), q.store.DB()
	first.open(q.site + "message?id=1")
	second.open(q.site + "message?id=1")
	const didNotHappen = "document.querySelector('[name=happened][value=false]').click()"

	first.submit(didNotHappen, "Done: 1 settled")
	testdb.Exec(t, db, "UPDATE external_effects SET state = 'unknown'") // The new call has lost its response too.
	second.submit(didNotHappen, "called again since you looked")
	testdb.Want(t, db, 1, "SELECT COUNT(*) FROM external_effects WHERE state = 'unknown'")

	second.open(q.site + "message?id=1")
	var canSend bool
	if second.run("document.querySelector('[name=result]').form.checkValidity()", &canSend); canSend {
		t.Error("the form can be sent without a result")
	}
	second.typeInto("[name=result]", `{"ID":"ch_1"}`)
	second.submit("document.querySelector('[name=happened][value=true]').click()", "Done: 1 settled")
	testdb.Want(t, db, 1, "SELECT COUNT(*) FROM external_effects WHERE state = 'succeeded'")
}
