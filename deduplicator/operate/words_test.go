package operate_test

import (
	"net/url"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
)

func TestMessageOutsideALaneIsShownWithItsEntity(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		p, v := r.payments(orderings["RejectStale"]...), r.mount(operate.Act)
		id := p.sendWith("bad", message.Metadata{"event_id": "paid", "order_id": "order-7", "number": "1"})
		const title = "order-7, paid"
		r.held(0, title, "", "list")
		r.held(0, title, "", "show", id)
		v.page(200, ">order-7</a>", "held", nil)
		v.page(200, `<a href="entity?id=order-7">`, "message?id="+id, nil)
		v.page(200, ">order-7</a>", "preview", url.Values{"do": {"skip"}, "id": {id}})

		r.held(0, "no message matches", "", "list", "--entity", "order-7")
		assert.NotContains(r, r.held(0, `"key":"paid"`, "", "list", "--json"), "order-7")

		p.change(0, title, "skip", id)
		r.held(0, title, "", "list", "--skipped")
	})
}

func TestConfirmationOfACorrectionShowsItsEntityAndBothPayloads(t *testing.T) {
	t.Parallel()
	for name, options := range orderings {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := onSQLite(t).payments(options...)
			original, conflict := p.send("paid", "order-7", 1, "bad-sum"+hostile), p.send("paid", "order-7", 1, "good-sum")
			form := url.Values{"do": {"correct"}, "id": {conflict}}
			const both = `(?s)Original.*bad-sum.*Correction.*good-sum`

			assert.Regexp(t, both, p.mount(operate.Read|operate.Act).page(200, "order-7</a>", "preview", form))
			assert.NotContains(t, p.mount(operate.Act).page(200, "<td>paid<", "preview", form), "-sum")
			upper := operate.FormatPayload(func(_ string, payload []byte) (string, error) {
				return strings.ToUpper(string(payload)), nil
			})
			assert.NotContains(t, p.mount(operate.Read|operate.Act, upper).page(200, "BAD-SUM", "preview", form), "-sum")

			assert.NotContains(t, p.change(0, "order-7, paid", "correct", conflict, "--dry-run"), "-sum")
			p.change(0, "done", "skip", original)
			if name != "Sequence" { // There a skip uses up the event's number.
				assert.Regexp(t, both, p.change(0, "done", "correct", conflict, "--payload"))
				p.held(0, "order-7, ", "", "list", "--skipped")
			}
		})
	}
}

func TestNoArgumentReachesTheTerminalAsAControlCharacter(t *testing.T) {
	t.Parallel()
	p := onSQLite(t).payments()
	p.send("paid", "order-7", 1, "bad")
	p.held(0, "held find -- 'a⟨001B⟩[2J⟨000A⟩b'", "", "list", "--entity", "a\x1b[2J\nb")

	const text = "a\x1b[2J\u202e\u009b"
	for _, command := range []string{
		"", "list", "show", "find", "export", "doctor", "retry", "skip", "correct", "settle", "pause", "resume",
		"outputs", "outputs skip", "scheduled", "scheduled cancel", "rename-handler stock", "schema", "help",
	} {
		for _, flag := range []string{"", "--", "--entity=", "--handler=", "--topic=", "--error=", "--reason=", "--before="} {
			_, out := operate.Run(t.Context(), p.store, "", append(strings.Fields(command), flag+text)...)
			assert.False(t, strings.ContainsAny(out, "\x1b\u202e\u009b"), "held %s %s prints %q", command, flag, out)
		}
	}
}

func TestSentencesNameTheirSubject(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.mount(0).page(200, "Messages that are held under another entity or a partition key", "entity?id=order-7", nil)
	r.db.SetMaxOpenConns(1)
	r.exec("PRAGMA query_only = ON")
	r.held(3, "the database is not writable", "", "doctor")
	noError(t, r.db.Close())
	r.held(3, "the database is unavailable", "", "doctor")
}
