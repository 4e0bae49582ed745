package operate_test

import (
	"encoding/json"
	"fmt"
	"html"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func (r *rig) schedule(outbox string, uuids ...string) {
	r.Helper()
	tx := must(r.db.BeginTx(r.Context(), nil))(r)
	for i, uuid := range uuids {
		msg := message.NewMessage(uuid, []byte("remind "+uuid))
		msg.Metadata.Set(ordering.PartitionKeyMetadata, fmt.Sprint("order-", i%2))
		delay.Message(msg, delay.For(time.Duration(72+i)*time.Hour+time.Minute))
		noError(r, deduplicator.NewOutbox(r.store, nil, deduplicator.OutboxName(outbox)).Publish(r.Context(), tx, "timeouts", msg))
	}
	noError(r, tx.Commit())
}

func TestScheduledMessagesAreListedAndLateOnesReported(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		isLate := func(f operate.Finding) bool {
			return f.Check == "scheduled" && strings.Contains(f.Says, "mail has 1 scheduled message overdue")
		}
		r.held(0, "no scheduled message matches", "", "scheduled")
		r.schedule("billing", "invoice-1", "invoice-2")
		r.schedule("mail", "reminder-1", "reminder-2")
		r.held(0, "in 3 days", "", "scheduled", "--handler", "billing", "--topic", "timeouts")
		if slices.ContainsFunc(operate.Findings(r.Context(), r.store), func(f operate.Finding) bool { return f.Check == "scheduled" }) {
			r.Error("the doctor reports messages that are not due")
		}

		r.exec("UPDATE scheduled_messages SET due_at = '2020-01-01 00:00:00.000000' WHERE uuid = 'reminder-2'")
		r.held(0, "4 scheduled messages, 1 late", "")
		if first := r.held(0, "late by", "", "scheduled", "--limit", "1"); !strings.Contains(first, "reminder-2") {
			r.Errorf("the first is not the one that is due first:\n%s", first)
		}
		if late := r.held(0, `"late":true`, "", "scheduled", "--late", "--json"); strings.Count(late, "\n") != 1 {
			r.Errorf("these are late:\n%s", late)
		}
		if found := operate.Findings(r.Context(), r.store); !slices.ContainsFunc(found, isLate) {
			r.Errorf("the doctor finds %v", found)
		}
	})
}

func TestDoctorReportsScheduledMessagesOfAHandlerThatNoLongerRuns(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.schedule("trial", "reminder-1")
		r.schedule("trials", "reminder-2")
		r.Cleanup(must(r.store.Join(r.Context(), "trials", "orders"))(r).Leave)
		found := slices.DeleteFunc(operate.Findings(r.Context(), r.store), func(f operate.Finding) bool { return f.Check != "scheduled" })
		if len(found) != 1 || found[0].Says != "trial has scheduled messages, and no instance runs it" {
			r.Errorf("the doctor finds %v", found)
		}
	})
}

func TestOperatorCancelsAScheduledMessage(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.schedule("billing", "invoice-1", "invoice-2")
		cancel := []string{"scheduled", "cancel", "invoice-1", "--as", "ann", "--note", "paid by phone"}
		r.held(2, "--note", "", "scheduled", "cancel", "invoice-1", "--yes")
		r.held(2, "--yes", "", cancel...)
		r.held(0, "nothing changed", "", append(cancel, "--dry-run")...)
		r.want(2, "SELECT COUNT(*) FROM scheduled_messages")
		r.held(0, "done: 1 cancelled", "", append(cancel, "--yes")...)
		r.held(1, "published or cancelled already", "", append(cancel, "--yes")...)
		r.want(1, "SELECT COUNT(*) FROM scheduled_messages")
		r.want(1, "SELECT SUM(messages) FROM actions WHERE action = 'cancel' AND person = 'ann' AND note = 'paid by phone'")
	})
}

func TestScheduledMessagesAreExportedAndCancelledBySelection(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.schedule("billing", "invoice-1", "invoice-2", "invoice-3")
		r.schedule("mail", "reminder-1")
		var exported struct {
			UUID     string
			Payload  []byte
			Metadata map[string]string
			DueAt    time.Time `json:"due_at"`
		}
		noError(r, json.Unmarshal([]byte(r.held(0, "", "", "scheduled", "export", "--entity", "order-1")), &exported))
		if exported.UUID != "invoice-2" || string(exported.Payload) != "remind invoice-2" || exported.DueAt.IsZero() ||
			exported.Metadata[ordering.PartitionKeyMetadata] != "order-1" {
			r.Errorf("exported: %+v", exported)
		}

		cancel := []string{"scheduled", "cancel", "--as", "ann", "--note", "why", "--yes"}
		r.held(2, "--handler, --topic or --entity", "", cancel...)
		r.held(2, "--handler, --topic or --entity", "", append(cancel, "--late")...)
		r.held(2, "--failed is a flag of", "", append(cancel, "--handler", "billing", "--failed")...)
		r.held(0, "no scheduled message matches", "", append(cancel, "--handler", "billing", "--late")...)
		r.held(0, "done: 2 cancelled", "", append(cancel, "--handler", "billing", "--entity", "order-0")...)
		r.want(2, "SELECT COUNT(*) FROM scheduled_messages WHERE message_key IN ('invoice-2', 'reminder-1')")
		r.want(2, "SELECT messages FROM actions WHERE selection = 'scheduled messages of billing for order-0'")
	})
}

func TestSearchAndEntityShowWhatIsNotPublishedYet(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.schedule("billing", "invoice-1")
		r.storeOutputs(deduplicator.NewOutbox(r.store, nil), "sold", 1)
		v := r.mount(operate.Read)
		for term, state := range map[string]string{"invoice-1": "scheduled", "sold-0": "unpublished"} {
			r.held(0, state, "", "find", term)
			r.held(0, `"key":"`+term+`","state":"`+state, "", "find", "order-0", "--json")
			v.page(200, term+"</a>", "held?find="+term, nil)
			v.page(200, term+"</a>", "held?find=order-0", nil)
			v.page(200, term+"</a>", "entity?id=order-0", nil)
		}
		for page, payload := range map[string]string{"scheduled?uuid=invoice-1": "remind invoice-1", "outputs?uuid=sold-0": "payload 0"} {
			v.page(200, payload, page, nil)
			if text := r.mount(operate.Act).page(200, "", page, nil); strings.Contains(text, payload) {
				r.Errorf("%s shows the payload to a user who may not read it", page)
			}
		}
		v.page(200, `"payload":"cmVtaW5k`, "export-scheduled?handler=billing", nil)
		r.mount(operate.Act).page(403, "You may not", "export-scheduled", nil)
	})
}

func TestConsolePagesThroughTheScheduleAndCancelsOnlyWhatItHasShown(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		uuids := make([]string, 60)
		for i := range uuids {
			uuids[i] = fmt.Sprint("invoice-", i)
		}
		r.schedule("mail", uuids...)
		r.schedule("billing", uuids...)
		v := r.mount(operate.Act)
		first := v.page(200, "120 scheduled messages", "scheduled", nil)
		link := regexp.MustCompile(`href="([^"]+)">Next page`).FindStringSubmatch(first)
		if link == nil {
			r.Fatal("there is no next page")
		}
		if second := v.page(200, "invoice-50<", html.UnescapeString(link[1]), nil); strings.Count(second, `name="pick"`) != 20 {
			r.Errorf("the second page does not have the other 20:\n%s", second)
		}

		form := url.Values{"do": {"cancel"}, "scope": {"all"}, "note": {"why"}}
		v.page(409, "by handler, topic, entity or UUID", "preview-cancel", form)
		form.Set("handler", "mail")
		v.page(409, "choose some scheduled messages", "cancel-scheduled", form) // Only a preview takes all.
		preview := v.page(200, "Cancel 60 scheduled messages?", "preview-cancel", form)
		form.Set("pick", regexp.MustCompile(`name="pick" value="([^"]+)"`).FindStringSubmatch(preview)[1])
		r.schedule("mail", "invoice-0")
		v.page(200, "Done: 60 cancelled", "cancel-scheduled", form)
		v.page(409, "published or cancelled already", "cancel-scheduled", form)
		r.want(1, "SELECT COUNT(*) FROM scheduled_messages WHERE consumer_name = 'mail'")

		byUUID := url.Values{"do": {"cancel"}, "uuid": {"invoice-0"}, "note": {"why"}}
		v.page(200, "Cancel 2 scheduled messages?", "preview-cancel", byUUID)
		v.page(200, "Done: 2 cancelled", "cancel-scheduled", byUUID)
	})
}

func TestAnyUUIDCanBeCopiedFromAListIntoACommand(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		for _, uuid := range []string{
			strings.Repeat("x", 250), strings.Repeat("é", 5000), "two\nlines\r\n", " two  spaces\t", "a⟨000A⟩b", "\xff\x00", hostile,
		} {
			r.schedule("billing", uuid)
			r.held(0, "scheduled", "", "find", strings.ReplaceAll(uuid, "⟨", "⟨27E8⟩"))
			lines := strings.Split(r.held(0, "", "", "scheduled"), "\n")
			listed := lines[1][strings.Index(lines[0], "UUID"):]
			r.held(0, "scheduled", "", "find", listed)
			r.mount(0).page(200, "to timeouts", "held?find="+url.QueryEscape(" "+listed+" "), nil)
			r.held(0, "done: 1 cancelled", "", "scheduled", "cancel", listed, "--as", "ann", "--note", "why", "--yes")
		}
	})
}
