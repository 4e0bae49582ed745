package operate_test

import (
	"database/sql"
	"fmt"
	"net/url"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/audit"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestEachOfAHundredRepairsIsFoundInTheAuditLog(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		type repair struct{ find, says string }
		var repairs []repair
		for i := range 34 {
			order, timeout := fmt.Sprintf("order%02d", i), fmt.Sprintf("timeout%02d", i)
			signed := []string{"--note", "why", "--yes", "--json", "--as", fmt.Sprint("ann", i)}
			by := fmt.Sprintf("<b>ann%d</b> ", i)
			r.hold(order, 1, deduplicator.Permanent)
			r.held(append([]string{"skip", "--entity", order}, signed...)...).wantSuccess()
			r.schedule("billing", timeout)
			r.held(append([]string{"scheduled", "cancel", "--handler", "billing"}, signed...)...).wantSuccess()
			r.refuse("sold", "down", 100+i)
			r.held(append([]string{"outputs", "skip", "--topic", "sold"}, signed...)...).wantSuccess()
			repairs = append(repairs,
				repair{order + "-1", by + "skipped 1 message.*" + order + "</a>.*stock · orders"},
				repair{timeout, by + "cancelled 1 message.*order-0</a>.*" + timeout + ".*billing · timeouts"},
				repair{fmt.Sprint("order-", 100+i), by + "skipped 1 message.*stock · sold"})
		}
		r.exec("UPDATE actions SET acted_at = '2020-02-03 04:05:06'") // Equal times must not confuse the pages.

		v := r.mount(viewOnly)
		for _, repair := range repairs {
			page := v.get("audit?find="+repair.find, wantPage{text: ">2020-02-03 04:05:06</time>"})
			assert.Regexp(r, "(?s)"+repair.says, page)
			assert.Equal(r, 1, strings.Count(page, "<b>ann"), repair.find)
		}
		var all string
		for page := v.get(linkTo(r, v.get(overviewPage, wantPage{}), "All entries"), wantPage{}); ; {
			if all += page; !strings.Contains(page, "Next page") {
				break
			}
			page = v.get(linkTo(r, page, "Next page"), wantPage{})
		}
		for i := range 34 {
			assert.Equal(r, 3, strings.Count(all, fmt.Sprintf("<b>ann%d</b>", i)))
		}
		assert.NotContains(r, all, "remind", "a payload")
	})
}

func TestAuditLogShowsEntriesWithoutNamesButNoMarks(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		db := core.StoreOf(r.store).Database()
		// The entries have format 5, whose keys may contain line breaks.
		for id, selection := range map[string]string{"1": "scheduled messages", "2": "stock, key two\nlines: 2 replaces 1"} {
			noError(r, db.Write(r.Context(), "INSERT INTO actions (id, acted_at, person, action, selection, messages, note)"+
				" VALUES (?, '2020-02-03 04:05:06', 'bob', 'cancel', ?, 1, 'paid')", id, selection))
		}
		mark, value := audit.Mark{Kind: "handler owner"}, "owner\n1\tstock\torders\ta\ta-1"
		noError(r, mark.Set(r.Context(), db, value))
		r.hold("a", 1, deduplicator.Permanent)
		r.act(operate.Erase, 1, "a-1")

		page := r.mount(viewOnly).get("audit", wantPage{text: "<b>bob</b> cancelled 1 message (scheduled messages)"})
		assert.Contains(r, page, "(stock, key two lines: 2 replaces 1)")
		assert.NotContains(r, page, "owner")
		stored, _, err := mark.Get(r.Context(), db)
		noError(r, err)
		assert.Equal(r, value, stored)
	})
}

func TestEntryNamesABoundedNumberOfMessages(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.storeOutputs(deduplicator.NewOutbox(r.store, nil), "sold", 501)
		r.held("outputs", "skip", "--topic", "sold", "--note", "why", "--as", "ann", "--yes").wantSuccess()
		page := r.mount(viewOnly).get("audit?find=sold-99", wantPage{text: "and 401 messages that the entry does not name"})
		assert.Less(r, strings.Index(page, ">sold-99<"), strings.Index(page, "<details>"), "the match is folded away")

		// Each of these characters is stored as its code, so the names of all messages would overflow MySQL's column.
		r.holdOrders(strings.Repeat("\x01", 240), 15, deduplicator.Permanent)
		r.held("skip", "--handler", "stock", "--note", "why", "--as", "ann", "--yes").wantSuccess("done: 15 skipped")
		r.want(0, "SELECT COUNT(*) FROM actions WHERE OCTET_LENGTH(selection) > 60000")
	})
}

func TestErasureRemovesTheEntityAndTheKeyFromEveryEntry(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		for key, entity := range map[string]string{"zoe-paid": "zoe@example.com", "kept": "max@example.com"} {
			// Event 2 is out of sequence, so its skip has a second entry.
			held := heldstore.Message{Entity: entity, Position: 2, Reason: heldstore.Permanent, Message: message.NewMessage(key, nil)}
			noError(r, core.StoreOf(r.store).HoldMessage(r.Context(), core.Claim{Handler: "stock", Key: key}, held, 0))
		}
		r.held("retry", "--entity", "zoe@example.com", "--as", "ann", "--json").wantSuccess()
		r.act(operate.Skip, 2, "zoe-paid", "kept")
		const withName = "SELECT COUNT(*) FROM actions WHERE selection LIKE "
		r.want(3, withName+"'%zoe@%'")

		r.act(operate.Erase, 1, "zoe-paid")
		r.want(0, withName+"'%zoe%'")
		r.want(2, withName+"'%max@example.com\tkept%'")

		// Whoever knows the key can still learn that its message was erased.
		page := r.mount(viewOnly).get("audit?find=zoe-paid", wantPage{text: "erased 1 message"})
		assert.Equal(r, 4, strings.Count(page, "<b>ann</b>"))
	})
}

func TestErasureOfAConflictSparesTheEntryOfAnotherEntity(t *testing.T) {
	t.Parallel()
	p := onSQLite(t).startPayments(orderings["KeepOrder"]...)
	original := p.sendAndGetHeldID(event{key: "paid", order: "max", number: 1, payload: "bad"})
	p.heldConfirmed("skip", original).wantSuccess()
	p.heldConfirmed("erase", p.sendAndGetHeldID(event{key: "paid", order: "zoe", number: 1, payload: "good"})).wantSuccess()
	p.want(1, "SELECT COUNT(*) FROM actions WHERE selection LIKE '%max\tpaid'")
	p.want(0, "SELECT COUNT(*) FROM actions WHERE selection LIKE '%zoe%'")
}

func TestErasureRemovesTheKeyOfACorrectedMessage(t *testing.T) {
	underEachOrdering(t, func(p *payments, _ string) {
		p.sendAndGetHeldID(event{key: "zoe-paid", order: "zoe", number: 1, payload: "bad"})
		conflict := p.sendAndGetHeldID(event{key: "zoe-paid", order: "zoe", number: 1, payload: "good"})
		noError(p, p.carryOut(p.plan(operate.Correct, conflict)))
		const withKey = "SELECT COUNT(*) FROM actions WHERE selection LIKE '%zoe%'"
		p.want(1, withKey)
		p.heldConfirmed("erase", conflict).wantSuccess("1 erased") // The original has this id now.
		p.want(0, withKey)
	})
}

// A retry that gets further than the first attempt can give a held message its true key, or its true entity.
func TestErasureRemovesTheEntityOfAMessageThatHasChangedItsNames(t *testing.T) {
	t.Parallel()
	for _, change := range []string{"message_key = 'true key'", "entity = 'true entity'"} {
		r := onSQLite(t)
		r.hold("zoe", 0, deduplicator.Permanent)
		r.act(operate.Retry, 1, "zoe-0")
		const withEntity = "SELECT COUNT(*) FROM actions WHERE selection LIKE '%\tzoe\t%'"
		r.want(1, withEntity)
		r.exec("UPDATE held_messages SET " + change)
		r.held("erase", "1", "--note", "why", "--as", "ann", "--yes").wantSuccess()
		r.want(0, withEntity)
	}
}

func TestMessageWhoseEntityIsOutsideTheDatabaseEncodingCanBeRepaired(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	admin := database.Open(t)
	testdb.Exec(t, admin, "CREATE DATABASE "+database.Name+" ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0")
	defer testdb.Exec(t, admin, "DROP DATABASE "+database.Name+" WITH (FORCE)")
	dsn := must(url.Parse(database.With(t, "search_path", "public").With(t, "client_encoding", "UTF8").DSN))(t)
	dsn.Path = database.Name
	db := must(sql.Open("pgx", dsn.String()))(t)
	defer db.Close() //nolint:errcheck // Its database is dropped next.
	r := newRig(t, db)
	// The trailing space is stored as a code, whose brackets LATIN1 lacks.
	for key, entity := range map[string]string{"wide": "Łódź", "padded": "Bonn ", "narrow": "Köln"} {
		msg := message.NewMessage(key, nil)
		msg.Metadata.Set(ordering.PartitionKeyMetadata, entity)
		held := heldstore.Message{Topic: "orders", Reason: heldstore.Permanent, Message: msg}
		noError(t, core.StoreOf(r.store).HoldMessage(t.Context(), core.Claim{Handler: "stock", Key: key}, held, 0))
		r.act(operate.Skip, 1, key)
	}
	r.want(1, "SELECT COUNT(*) FROM actions WHERE selection LIKE '%Köln%'")
	r.act(operate.Erase, 3, "wide", "padded", "narrow")
	r.want(4, "SELECT COUNT(*) FROM actions WHERE selection LIKE '%orders\t\t%'")
}

func TestNamesInTheAuditLogStayText(t *testing.T) {
	t.Parallel()
	onOne(t, func(r *rig) {
		const entity = "<script>a\t%\n9\tx\tx\tforged\tx\u202e"
		r.hold(entity, 1, deduplicator.Permanent)
		r.held("skip", "1", "--note", "<script>", "--as", "<script>", "--yes").wantSuccess()
		v := r.mount(viewOnly) // It fails the test if hostile text reaches a page.
		page := v.get("audit?find="+url.QueryEscape(entity), wantPage{text: "&lt;script&gt;a⟨0009⟩%⟨000A⟩9"})
		assert.NotContains(r, page, ">forged<")
		v.get(overviewPage, wantPage{text: "&lt;script&gt;a⟨0009⟩"})
		for _, absent := range []string{"a%25x", "_script", "%00%ff"} {
			v.get("audit?find="+absent, wantPage{text: "No entry matches"})
		}
	})
}

// The id of a console's entry has the time at which its page was served.
func TestAuditLogIsInTheOrderOfTheActions(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	v := r.mount(operate.Act)
	r.holdOrders("order", 2, deduplicator.Permanent)
	confirmation := v.confirmationOf("preview", url.Values{"do": {"skip"}, "id": {"1"}}, "Skip 1")
	confirmation.Set("token", "000000000000001-AAAAAAAA")
	r.act(operate.Erase, 1, "order1-1")
	r.exec("UPDATE actions SET acted_at = '2020-02-03 04:05:06'")
	v.post("do", confirmation, wantPage{text: "Done: 1 skipped"})
	deeds := must(operate.Deeds(t.Context(), r.store, 1))(t)
	require.Len(t, deeds, 1)
	assert.Equal(t, "chosen by id\n1\tstock\torders\torder0\torder0-1", deeds[0].Selection)
}

func TestSkippedMessagesAreCountedAndShowWhoSkippedThemAndWhen(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	v := r.mount(viewOnly)
	r.holdOrders("order", 3, deduplicator.Permanent)
	r.held("skip", "1", "2", "--note", "test orders", "--as", "bob", "--yes").wantSuccess()
	r.exec("UPDATE actions SET acted_at = '2020-02-03 04:05:06'")
	aboveTheList, _, _ := strings.Cut(v.get("held", wantPage{}), "<table")
	page := v.get(linkTo(t, aboveTheList, "2 skipped messages"), wantPage{text: "<h1>2 skipped messages"})
	assert.Regexp(t, "2020-02-03 04:05</time>.*bob.*test orders", page)
}

// An equal name can be another kind of entity, such as customer 42 beside order 42.
func TestErasureLeavesTheEntriesOfOtherMessagesWithAnEqualEntity(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.refuse("sold", "down", 2, 3)
		for _, entity := range []string{"order-2", "order-3"} {
			for _, action := range []string{"retry", "skip"} {
				r.held("outputs", action, "--entity", entity, "--note", "why", "--as", "ann", "--yes", "--json").wantSuccess()
			}
		}
		r.hold("order-2", 1, deduplicator.Permanent)
		r.act(operate.Erase, 1, "order-2-1")
		const withName = "SELECT COUNT(*) FROM actions WHERE selection LIKE "
		r.want(2, withName+"'%order-2%'")
		r.want(2, withName+"'%outputs for one entity\n2\tstock\tsold\torder-2\t'")
		r.want(2, withName+"'%\torder-3\t%'")
	})
}
