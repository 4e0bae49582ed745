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
	onOne(t, func(r *rig) {
		p, v := r.startPayments(orderings["RejectStale"]...), r.mount(operate.Act)
		id := p.sendWith("bad", message.Metadata{"event_id": "paid", "order_id": "order-7", "number": "1"})
		const title = "order-7, paid"
		r.held("list").wantSuccess(title)
		r.held("show", id).wantSuccess(title)
		v.get("held", wantPage{text: ">order-7</a>"})
		v.get("message?id="+id, wantPage{text: `<a href="entity?id=order-7">`})
		v.post("preview", url.Values{"do": {"skip"}, "id": {id}}, wantPage{text: ">order-7</a>"})

		r.held("list", "--entity", "order-7").wantSuccess("no message matches")
		assert.NotContains(r, r.held("list", "--json").wantSuccess(`"key":"paid"`), "order-7")

		p.heldConfirmed("skip", id).wantSuccess(title)
		r.held("list", "--skipped").wantSuccess(title)
	})
}

func TestConfirmationOfACorrectionShowsItsEntityAndBothPayloads(t *testing.T) {
	t.Parallel()
	for name, options := range orderings {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := onSQLite(t).startPayments(options...)
			original := p.sendAndGetHeldID(event{key: "paid", order: "order-7", number: 1, payload: "bad-sum" + hostile})
			conflict := p.sendAndGetHeldID(event{key: "paid", order: "order-7", number: 1, payload: "good-sum"})
			form := url.Values{"do": {"correct"}, "id": {conflict}}
			const both = `(?s)Original.*bad-sum.*Correction.*good-sum`

			assert.Regexp(t, both, p.mount(operate.Read|operate.Act).post("preview", form, wantPage{text: "order-7</a>"}))
			assert.NotContains(t, p.mount(operate.Act).post("preview", form, wantPage{text: "<td>paid<"}), "-sum")
			upper := operate.FormatPayload(func(_ string, payload []byte) (string, error) {
				return strings.ToUpper(string(payload)), nil
			})
			assert.NotContains(t, p.mount(operate.Read|operate.Act, upper).post("preview", form,
				wantPage{text: "BAD-SUM"}), "-sum")

			assert.NotContains(t, p.heldConfirmed("correct", conflict, "--dry-run").wantSuccess("order-7, paid"), "-sum")
			p.heldConfirmed("skip", original).wantSuccess("done")
			if name != "Sequence" { // There a skip uses up the event's number.
				assert.Regexp(t, both, p.heldConfirmed("correct", conflict, "--payload").wantSuccess("done"))
				p.held("list", "--skipped").wantSuccess("order-7, ")
			}
		})
	}
}

func TestNoArgumentReachesTheTerminalAsAControlCharacter(t *testing.T) {
	t.Parallel()
	p := onSQLite(t).startPayments()
	p.sendAndGetHeldID(event{key: "paid", order: "order-7", number: 1, payload: "bad"})
	p.held("list", "--entity", "a\x1b[2J\nb").wantSuccess("held find -- 'a⟨001B⟩[2J⟨000A⟩b'")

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
	r.mount(viewOnly).get("entity?id=order-7", wantPage{text: "Messages that are held under another entity or a partition key"})
	r.db.SetMaxOpenConns(1)
	r.exec("PRAGMA query_only = ON")
	r.held("doctor").wantExit(exitUnhealthy, "the database is not writable")
	noError(t, r.db.Close())
	r.held("doctor").wantExit(exitUnhealthy, "the database is unavailable")
}
