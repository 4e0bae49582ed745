package operate_test

import (
	"fmt"
	"html"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// holdBeforeFailover parks the message lost-0 and returns its id. It removes all other messages.
func (r *rig) holdBeforeFailover() int64 {
	r.Helper()
	for _, table := range []string{"held_messages", "skipped_messages", "processed_messages"} {
		r.exec("DELETE FROM " + table)
	}
	r.hold("lost", 0, deduplicator.Permanent)
	r.exec("UPDATE held_messages SET held_at = " + core.StoreOf(r.store).Database().Dialect.FromNow(-time.Second))
	return r.id("lost-0")
}

// failOver loses the message with an id, and parks the message new-0 under that id.
func (r *rig) failOver(id int64) {
	r.Helper()
	r.exec("DELETE FROM held_messages")
	r.exec("DELETE FROM skipped_messages")
	r.hold("new", 0, deduplicator.Permanent)
	testdb.RenumberHeld(r, core.StoreOf(r.store).Database(), r.id("new-0"), id)
}

const newMessageIsParked = "SELECT COUNT(*) FROM held_messages WHERE message_key = 'new-0' AND due_at IS NULL"

func TestPlanSparesAnotherMessageWithTheSameID(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		for _, action := range []operate.Action{operate.Retry, operate.Skip, operate.Erase, operate.Restore} {
			id := r.holdBeforeFailover()
			untouched := newMessageIsParked
			if action == operate.Restore {
				r.act(operate.Skip, 1, "lost-0")
			}
			plan := must(operate.Preview(r.Context(), r.store, action, operate.Filter{Handler: "stock"}))(r)
			r.failOver(id)
			if action == operate.Restore {
				r.act(operate.Skip, 1, "new-0")
				untouched = "SELECT COUNT(*) FROM skipped_messages"
			}

			changed, left, err := operate.Do(r.Context(), r.store, plan, "ann", "because")
			if plan.Count != 1 || changed != 0 || left != 0 || err != nil || r.count(untouched) != 1 {
				r.Errorf("%s: %d planned, %d changed and %d left, want 1, 0 and 0; error %v", action, plan.Count, changed, left, err)
			}
		}
	})
}

var formInput = regexp.MustCompile(`<input type="(?:hidden|checkbox)" name="(\w+)" value="([^"]*)"`)

// lastForm returns what a browser sends from the last form of a page, with every box checked.
func lastForm(page string) url.Values {
	form := url.Values{}
	for _, input := range formInput.FindAllStringSubmatch(page[strings.LastIndex(page, "<form"):], -1) {
		form.Add(input[1], html.UnescapeString(input[2]))
	}
	return form
}

func TestOldPageSparesAnotherMessageWithTheSameID(t *testing.T) {
	t.Parallel()
	onOne(t, func(r *rig) {
		v := r.mount(operate.Act)
		for _, page := range []string{"held?", "message?id=%d"} {
			id := r.holdBeforeFailover()
			choice := lastForm(v.get(strings.Replace(page, "%d", fmt.Sprint(id), 1), wantPage{text: "lost"}))
			choice.Set("do", "skip")
			confirmation := lastForm(v.post("preview", choice, wantPage{text: "Skip 1 message?"}))
			confirmation.Set("note", "because")
			r.failOver(id)

			v.post("preview", choice, wantPage{text: "has changed since you looked"})
			v.post("do", confirmation, wantPage{status: http.StatusNotFound, text: "has changed since you looked"})
			r.want(1, newMessageIsParked)
		}
	})
}

func TestConsoleRefusesAMalformedIdentity(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	id := fmt.Sprint(r.holdBeforeFailover())
	for _, seen := range []string{id, id + ".", "x.1", id + ".1.2"} {
		form := url.Values{"do": {"skip"}, "note": {"because"}, "id": {id}, "seen": {seen}}
		r.mount(operate.Act).post("do", form, wantPage{status: http.StatusBadRequest, text: "Nothing has changed"})
	}
	r.want(1, "SELECT COUNT(*) FROM held_messages")
}

// refuseOutput stores a refused output with the number 7, in place of all others.
func (r *rig) refuseOutput(age time.Duration) {
	r.Helper()
	d, overriding := core.StoreOf(r.store).Database().Dialect, ""
	if d == sqldb.PostgreSQL {
		overriding = " OVERRIDING SYSTEM VALUE"
	}
	r.exec("DELETE FROM output_messages")
	r.exec("INSERT INTO output_messages (number, consumer_name, entity, topic, uuid, metadata, payload, attempts, error," +
		" stored_at, due_at)" + overriding + " VALUES (7, 'stock', 'a', 'shipments', '', '{}', '', 1, 'no such topic', " +
		d.FromNow(-age) + ", " + d.FromNow(time.Hour) + ")")
}

func TestOldPageSparesAnotherOutputWithTheSameNumber(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		v := r.mount(operate.Act)
		forms := func() (retry, skip url.Values) {
			choice := lastForm(v.get("entity?id=a", wantPage{text: "no such topic"}))
			choice.Set("do", "skip")
			skip = v.confirmationOf("preview-outputs", choice, "Skip 1 output?")
			choice.Set("do", "retry")
			retry = v.confirmationOf("preview-outputs", choice, "Retry 1 output?")
			return retry, skip
		}
		r.refuseOutput(time.Minute)
		retry, skip := forms()
		r.refuseOutput(0)
		v.post("change-outputs", retry, wantPage{status: http.StatusConflict, text: "output 7 is no longer stored"})
		v.post("change-outputs", skip, wantPage{status: http.StatusConflict, text: "output 7 is no longer stored"})
		r.want(1, "SELECT COUNT(*) FROM output_messages WHERE due_at > "+core.StoreOf(r.store).Database().Dialect.FromNow(time.Minute))

		retry, skip = forms()
		v.post("change-outputs", retry, wantPage{text: "Done: 1 retried"})
		v.post("change-outputs", skip, wantPage{text: "Done: 1 skipped"})
		r.want(0, "SELECT COUNT(*) FROM output_messages")
	})
}
