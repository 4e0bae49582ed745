package console_test

import (
	"strings"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

var longUUID = strings.Repeat("x", 250)

// schedule stores a message that is late, three with odd UUIDs, and one that is due in three days.
func (q *quiet) schedule(t *testing.T) {
	t.Helper()
	db := core.StoreOf(q.store).Database()
	for uuid, wait := range map[string]time.Duration{
		"timeout-7": -time.Hour, hostile: time.Hour, "two\nlines": 2 * time.Hour, longUUID: 3 * time.Hour, "reminder-7": 73 * time.Hour,
	} {
		testdb.NoError(t, db.Write(t.Context(), "INSERT INTO scheduled_messages"+
			" (consumer_name, entity, topic, message_key, uuid, metadata, payload, stored_at, due_at)"+
			" VALUES ('billing', 'order-7', 'timeouts', ?, ?, ?, '', "+db.Dialect.FromNow(-2*time.Hour)+", "+db.Dialect.FromNow(wait)+")",
			uuid, uuid, "{}"))
	}
}

func TestOperatorCancelsAScheduledMessage(t *testing.T) {
	t.Parallel()
	q := newQuiet(t)
	p, db := openTab(t, q.site), q.store.DB()
	q.schedule(t)
	click := func(selector, want string) {
		t.Helper()
		p.submit("document.querySelector(`"+selector+"`).click()", want)
	}

	p.open(q.site)
	click("nav a[href=scheduled]", "5 scheduled messages, 1 late")
	click("tbody tr:nth-child(2) button", "Cancel 1 scheduled message?")
	testdb.Want(t, db, 5, "SELECT COUNT(*) FROM scheduled_messages")
	p.typeInto("textarea", "paid by phone")
	click(".confirm button", "Done: 1 cancelled")
	testdb.Want(t, db, 0, "SELECT COUNT(*) FROM scheduled_messages WHERE uuid LIKE '<script>%'")

	// The UUID with a line break is found as the page shows it, and survives the forms.
	p.typeInto("#find", "two⟨000A⟩lines")
	p.submit("document.querySelector('#find').form.requestSubmit()", "Scheduled messages with this UUID")
	click("tbody th a", "Payload")
	p.run("document.querySelector('[name=scope][value=all]').click()", nil)
	click(".actions button", "Cancel 1 scheduled message?")
	p.typeInto("textarea", "a test")
	click(".confirm button", "Done: 1 cancelled")
	testdb.Want(t, db, 0, "SELECT COUNT(*) FROM scheduled_messages WHERE uuid LIKE 'two%'")

	p.run("document.querySelectorAll('tbody tr:not(:first-child) input').forEach(box => box.click())", nil)
	click(".actions button", "Cancel 2 scheduled messages?")
	p.typeInto("textarea", "no longer needed")
	click(".confirm button", "Done: 2 cancelled")

	p.run("document.querySelector('[name=late]').value = 'true'", nil)
	click(".filter button", "1 scheduled message, 1 late")
	for _, problem := range p.problems {
		t.Error(problem)
	}
}
