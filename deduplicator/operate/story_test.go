package operate_test

import (
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestCorrectedEventIsShownAsProcessedBesideItsReplacedOriginal(t *testing.T) {
	t.Parallel()
	for row, name := range []string{"KeepOrder", "Sequence", "RejectStale"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onRow(t, row, func(r *rig) {
				p := r.startPayments(orderings[name][0], middleware.Trail())
				p.sendAndGetHeldID(event{key: "2-returned", order: "order-2", number: 1, payload: "bad"})
				conflict := p.sendAndGetHeldID(event{key: "2-returned", order: "order-2", number: 1, payload: "good"})
				noError(r, p.carryOut(p.plan(operate.Correct, conflict)))
				r.await(1, "SELECT COUNT(*) FROM payments")

				v := r.mount(operate.Read)
				story := v.get("held?find=order-2", wantPage{text: "Trail"})
				assert.Regexp(r, `>2-returned<.*>processed</span>`, story)
				assert.Regexp(r, `>2-returned<.*>replaced</span>`, story)
				pages := []string{story, v.get("held?find=2-returned", wantPage{text: ">replaced<"})}
				for _, term := range []string{"order-2", "2-returned"} {
					pages = append(pages, r.held("find", term).wantSuccess("stock    processed", "stock    replaced"))
				}
				for _, page := range pages {
					assert.NotRegexp(r, `sha256:|>skipped<|stock +skipped`, page)
				}
				for _, page := range []string{"held?skipped=true", "message?id=" + conflict} {
					assert.NotContains(r, v.get(page, wantPage{text: "2-returned"}), "sha256:")
				}
			})
		})
	}
}

func TestSearchShowsTheTrailBesideAMessageThatIsHeldInNoLane(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.run(middleware.KeepOrder(byOrder), middleware.Trail())
	r.publish("order-6", 1, "6-placed")
	r.holdWith("6-webhook", message.Metadata{"order_id": "order-6"})
	assert.Regexp(t, `(?s)>6-placed<.*>processed<.*>6-webhook<`, r.mount(operate.Read).get("held?find=order-6", wantPage{}))
}

func TestSkipHasItsOwnTimeAndStateEvenWithoutItsEntry(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.hold("a", 1, deduplicator.Permanent)
		r.exec("UPDATE held_messages SET held_at = '2020-02-03 04:05:06'")
		r.act(operate.Skip, 1, "a-1")
		r.exec("UPDATE skipped_messages SET skipped_at = '2021-06-07 08:09:10'")
		v := r.mount(viewOnly)
		for range 2 {
			trail := v.get("entity?id=a", wantPage{text: ">skipped</span>"})
			for _, shown := range []string{
				trail, r.held("find", "a").wantSuccess("skipped"), r.held("list", "--skipped").wantSuccess(),
				r.held("show", "1").wantSuccess(),
			} {
				assert.Contains(r, shown, "2021-06-07")
				assert.NotContains(r, shown, "2020-02-03")
			}
			r.exec("DELETE FROM actions")
		}
		assert.NotContains(r, v.get("message?id=1", wantPage{text: "2021-06-07"}), "has held it")
	})
}

func TestTrailShowsEachHandlerAndEachEventWithOneNumber(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.holdMany(heldRows{handler: "billing", entity: "a", reason: "failed", count: 150})
	r.hold("a", 1, deduplicator.Permanent)
	r.exec("UPDATE held_messages SET message_key = 'first' WHERE message_key = 'a-1'")
	r.exec("DELETE FROM processed_messages")
	r.hold("a", 1, deduplicator.Missing)
	page := r.mount(viewOnly).get("entity?id=a", wantPage{text: "2 messages are held, 100&#43; are blocked"})
	assert.Equal(t, 2, strings.Count(page, "event 1<"))
}

func TestSearchFindsTheMessagesOfATopicOrAHandler(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.refuse("freight", "no such topic", 8)
		r.hold("a", 1, deduplicator.Permanent)
		v := r.mount(viewOnly)
		for term, want := range map[string]string{"freight": "no such topic", "orders": "a-1", "stock": "a-1"} {
			assert.NotContains(r, v.get("held?find="+term, wantPage{text: want}), "is unknown")
			r.held("find", term).wantSuccess("a topic or a handler")
		}
		v.get("held?find=fright", wantPage{text: "fright is unknown"})
	})
}
