package operate_test

import (
	"context"
	"database/sql"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestSearchTellsProcessedFromUnknown(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		long := strings.Repeat("k", 300) + hostile
		for _, key := range []string{"a-1", "42", long} {
			claim := core.Claim{Handler: "mail", Key: key}
			must(core.StoreOf(r.store).Process(r.Context(), claim, func(context.Context, *core.Tx) error { return nil }))(r)
		}
		r.hold("a", 1, deduplicator.Permanent)
		r.hold("b", 1, deduplicator.Permanent)
		r.act(operate.Skip, 1, "b-1")
		r.exec("UPDATE held_messages SET uuid = 'its uuid'")
		for text, want := range map[string][]string{
			"a-1": {"mail processed", "stock held"}, "b-1": {"stock skipped"}, "its uuid": {"stock held"},
			long: {"mail processed"}, "A-1": nil, "\x00": nil,
		} {
			var got []string
			for _, m := range must(operate.Find(r.Context(), r.store, text))(r) {
				got = append(got, m.Handler+" "+m.State)
			}
			if !slices.Equal(got, want) {
				r.Errorf("%.20q is %q, want %q", text, got, want)
			}
		}
		r.held("find", "42", "--json").wantSuccess(`"state":"processed"`)
		r.held("find", "a").wantSuccess("a-1")
		r.hold(heldstore.PartitionLanePrefix+"c", 0, deduplicator.Permanent)
		r.held("find", "c").wantSuccess("c-0")
		r.held("find", "43").wantExit(exitFailed, `"43" is unknown`)
		r.held("find", "42", "43").wantExit(exitUsage, "one key")
		v := r.mount(viewOnly)
		v.get("held?find=42", wantPage{text: ">processed<"})
		v.get("held?find="+url.QueryEscape(hostile), wantPage{text: "is unknown</h1>"})
		v.get("held?find=a", wantPage{text: "1 message is held."})
	})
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
				wait.Publish(r, r.broker, "orders", msg)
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
		r.held("skip", "--reason", "conflict", "--note", "reused keys", "--yes").wantSuccess("5 skipped")
		wantStates("processed", "skipped")
	})
}

func TestSearchExplainsAnUnknownEntity(t *testing.T) {
	t.Parallel()
	onSQLite(t).held("find", "a").wantExit(exitFailed, "only with middleware.Trail")
}

func TestFindUsesTheTermsOfTheConsoleAndKeepsItsJSON(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.broken.Store("a2", errBug)
	r.run(middleware.KeepOrder(byOrder), middleware.Trail())
	r.publish("a", 1, "a1", "a2", "a3")
	out, page := r.held("find", "a").wantSuccess(), r.mount(viewOnly).get("entity?id=a", wantPage{status: 200})
	for _, term := range []string{"processed", "held", "blocked"} {
		if !strings.Contains(out, "stock    "+term) || !strings.Contains(page, ">"+term+"</span>") {
			t.Errorf("the command or the console lacks %q:\n%s\n%s", term, out, page)
		}
	}
	r.held("find", "a", "--json").wantSuccess(`"state":"done"`)
	r.held("find", "a", "--json").wantSuccess(`"state":"behind"`)
}
