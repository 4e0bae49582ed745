package console_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// refuse stores outputs for a topic, of which the first has failed.
func (q *quiet) refuse(t *testing.T, topic string, outputs int) {
	t.Helper()
	db := core.StoreOf(q.store).Database()
	attempts, cause := 4, "no such topic: "+hostile
	for i := range outputs {
		testdb.NoError(t, db.Write(t.Context(), "INSERT INTO output_messages"+
			" (consumer_name, entity, topic, uuid, metadata, payload, attempts, error, stored_at, due_at)"+
			" VALUES ('billing', ?, ?, '', '{}', '', ?, ?, "+db.Dialect.Now()+", "+db.Dialect.FromNow(time.Hour)+")",
			fmt.Sprint("order-", i), topic, attempts, cause))
		attempts, cause = 0, ""
	}
}

func TestOperatorRetriesAndSkipsTheOutputsOfATopic(t *testing.T) {
	t.Parallel()
	q := newQuiet(t)
	p, db := openTab(t, q.site), q.store.DB()
	q.refuse(t, "odrers & <b>", 120)
	q.refuse(t, "orders", 2)
	click := func(selector, want string) {
		t.Helper()
		p.submit("document.querySelector(`"+selector+"`).click()", want)
	}

	p.open(q.site)
	click("#outs + div tbody a", "1 output matches")
	p.run("document.querySelector('select[name=failed]').value = ''", nil)
	click(".filter button", "120 outputs match")
	click("a[href*=after]", "order-119")
	p.run("document.querySelector('[name=scope][value=all]').click()", nil)
	click("button[value=retry]", "Retry 1 output?")
	click(".confirm button", "Done: 1 retried")

	p.run("document.querySelector('[name=scope][value=all]').click()", nil)
	click("button[value=skip]", "119 outputs have not failed")
	testdb.Want(t, db, 122, "SELECT COUNT(*) FROM output_messages")
	p.typeInto("textarea", "misspelled topic")
	click(".confirm button", "Done: 120 skipped")
	testdb.Want(t, db, 2, "SELECT COUNT(*) FROM output_messages")
	for _, problem := range p.problems {
		t.Error(problem)
	}
}
