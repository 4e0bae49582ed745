package operate_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
)

func (r *rig) schedule(outbox string, uuids ...string) {
	r.Helper()
	tx := must(r.db.BeginTx(r.Context(), nil))(r)
	for i, uuid := range uuids {
		msg := message.NewMessage(uuid, nil)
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
