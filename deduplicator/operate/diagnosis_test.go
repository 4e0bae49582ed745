package operate_test

import (
	"database/sql"
	"slices"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
)

func TestDoctorNotesMessagesThatNeedAnOperator(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.join(r.store, "stock", "orders")
	r.hold("a", 1, deduplicator.Permanent)
	r.hold("a", 2, deduplicator.Behind)
	if out := r.held(0, "stock has 1 message held as permanent", "", "doctor", "--strict"); strings.Contains(out, "behind") {
		r.Errorf("a blocked message needs no operator:\n%s", out)
	}
}

func TestSearchFindsConflictsByKey(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.run()
		keys := []string{"p1", "P1", "p10", `p%"\`, strings.Repeat("k", 300)}
		for _, key := range keys {
			r.broken.Store(key, func(*sql.Tx) error { return nil }) // Not every key fits the table effects.
			for _, payload := range []string{"first", "second"} {
				msg := message.NewMessage(watermill.NewUUID(), []byte(payload))
				msg.Metadata.Set("event_id", key)
				noError(r, r.broker.Publish("orders", msg))
			}
		}
		wantStates := func(want ...string) {
			for _, key := range keys {
				var got []string
				for _, m := range must(operate.Find(r.Context(), r.store, key))(r) {
					got = append(got, m.State)
				}
				if !slices.Equal(got, want) {
					r.Errorf("%.20q is %q, want %q", key, got, want)
				}
			}
		}
		wantStates("processed", "held")
		r.held(0, "5 skipped", "", "skip", "--reason", "conflict", "--note", "reused keys", "--yes")
		wantStates("processed", "skipped")
	})
}

func TestSearchExplainsAnUnknownEntity(t *testing.T) {
	t.Parallel()
	onSQLite(t).held(1, "only with middleware.Trail", "", "find", "a")
}

func TestCommandsExplainAPause(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.join(r.store, "stock", "orders")
	r.hold("a", 1, deduplicator.Permanent)
	r.hold("b", 1, deduplicator.Permanent)
	r.held(0, "stock is not paused", "", "resume", "--handler", "stock")
	r.held(0, `"changed":0`, "", "resume", "--handler", "stock", "--json")
	r.held(0, "done", "", "pause", "--handler", "stock", "--note", "provider maintenance")
	r.held(0, "provider maintenance", "", "doctor")
	r.held(0, "until it is resumed", "", "retry", "--entity", "a")
	r.held(0, "until it is resumed", "", "retry")
	r.held(0, `"changed":1`, "", "resume", "--handler", "stock", "--json")
}
