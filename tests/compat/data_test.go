package compat_test

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/gob"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/producer"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/compat/shop"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// A release runs shop/populate, which leaves unfinished work in every table. Today's code must finish it.
func TestStoredDataIsContinued(t *testing.T) {
	t.Parallel()
	releases := []storedData{
		{release: baseline.Format2, format: 2},
		{release: baseline.Format3, format: 3},
		{release: baseline.Format4, format: 4},
		{release: baseline.Format5, format: 5},
		{release: baseline.Release23, format: 5},
		{release: baseline.Format6, format: 6},
	}
	require.Equal(t, baseline.Last, releases[len(releases)-1].release, "add the last release")
	for _, c := range releases {
		t.Run(string(c.release), func(t *testing.T) {
			t.Parallel()
			source := sharedSource(t, c.release)
			replaceDir(t, filepath.Join(source, "tests/compat/shop"), "shop")
			buildProgram(t, source, "-tags", c.buildTags(), "-o", "populate", "./tests/compat/shop/populate")
			t.Run("in its own schema", c.continueOnEachServer)
			if c.release == baseline.Last {
				c.isRolledBack = true
				t.Run("after a rollback", c.continueOnEachServer)
			}
		})
	}
}

// storedData is what a release leaves in the database.
type storedData struct {
	release      baseline.Release
	format       int
	isRolledBack bool // Today's code has created the schema before the release runs.
}

// buildTags select the shop's files that fit the release's API.
func (c storedData) buildTags() string {
	tags := "released,release_" + string(c.release)
	if c.format < 6 {
		tags += ",before_format6"
	}
	return tags
}

func (c storedData) continueOnEachServer(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Servers, func(t *testing.T, database *testdb.Database) {
		u := newShopUpgrade(t, sharedSource(t, c.release), database)
		if c.isRolledBack {
			testdb.Must(deduplicator.Open(t.Context(), u.db))(t)
		}
		require.NoError(t, gob.NewDecoder(u.runBaseline()).Decode(&u.handover))
		u.runBaseline("-crash")
		u.requireRowsInEveryTable(c.format)

		config := shop.Config{DB: u.db, LedgerDB: u.ledgerDB, Driver: database.Driver.Name}
		u.shop = testdb.Must(shop.Start(t.Context(), config))(t)
		defer func() { require.NoError(t, u.shop.Close()) }()
		if c.format >= 3 {
			u.continueFormat3()
		}
		if c.format >= 4 {
			u.continueFormat4()
		}
		if c.format >= 6 {
			u.continueFormat6()
		}
		u.continueTraffic()
		u.continueOperations()
		u.checkResults()
		if database.Driver.Dialect != sqldb.SQLite {
			u.continueTopic()
		}
	})
}

type shopUpgrade struct {
	t                *testing.T
	source           string // of the baseline
	database, ledger *testdb.Database
	db, ledgerDB     *sql.DB
	handover         shop.Handover
	shop             *shop.Shop
	laterEffects     map[string][]string // of the data that only later releases leave
	laterOutputs     map[string][]string // likewise
}

func newShopUpgrade(t *testing.T, source string, database *testdb.Database) *shopUpgrade {
	u := &shopUpgrade{t: t, source: source, database: database, ledger: database}
	if database.Driver.Dialect == sqldb.SQLite {
		database.DSN = testdb.SQLiteDSN(database.Name, time.Minute)
		u.ledger = testdb.Create(t, database.Driver) // A handler locks the whole file.
	}
	u.db, u.ledgerDB = u.database.Open(t), u.ledger.Open(t)
	testdb.Exec(t, u.db, shop.Schema)
	return u
}

func (u *shopUpgrade) runBaseline(flags ...string) *bytes.Buffer {
	flags = append(flags, "-driver", u.database.Driver.Name, "-dsn", u.database.DSN, "-ledger", u.ledger.DSN)
	cmd := exec.CommandContext(u.t.Context(), filepath.Join(u.source, "populate"), flags...)
	var stdout, stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	require.NoError(u.t, cmd.Run(), "%s", &stderr)
	return &stdout
}

// requireRowsInEveryTable takes the list of tables from the baseline's schema files.
func (u *shopUpgrade) requireRowsInEveryTable(format int) {
	createTable := regexp.MustCompile(`CREATE TABLE IF NOT EXISTS \{?(\w+)`)
	var files []string
	for _, folder := range []string{"*/schema", "*/*/schema"} { // The releases keep them at different depths.
		pattern := filepath.Join(u.source, folder, string(u.database.Driver.Dialect)+".sql")
		files = append(files, testdb.Must(filepath.Glob(pattern))(u.t)...)
	}
	require.NotEmpty(u.t, files)
	for _, file := range files {
		for _, match := range createTable.FindAllSubmatch(testdb.Must(os.ReadFile(file))(u.t), -1) {
			db, table := u.db, string(match[1])
			if table == "handler_instances" && format >= 6 {
				continue // Such a release never writes it.
			}
			if table == "external_effects" {
				db = u.ledgerDB
			}
			require.Positive(u.t, testdb.Count(u.t, db, "SELECT COUNT(*) FROM "+table), "rows in %s", table)
		}
	}
}

// continueFormat3 finds a paused handler, and an entity that waits behind a blocked partition key.
func (u *shopUpgrade) continueFormat3() {
	t, ctx, s := u.t, u.t.Context(), u.shop
	findings := operate.Findings(ctx, s.Store)
	require.True(t, slices.ContainsFunc(findings, func(f operate.Finding) bool { return f.Check == "paused" }), "%v", findings)

	require.NoError(t, s.Deliver(shop.Stock, shop.Event{Name: "linked-2"}))
	require.NoError(t, operate.ChangeHandler(ctx, s.Store, operate.Resume, shop.Audit, "operator", ""))
	retry := testdb.Must(operate.Preview(ctx, s.Store, operate.Retry, operate.Filter{Find: "encoded-1"}))(t)
	_, _, err := operate.Do(ctx, s.Store, retry, "operator", "")
	require.NoError(t, err)
	u.laterEffects = map[string][]string{"encoded": {"encoded-1"}, "linked": {"linked-1", "linked-2"}}
}

// continueFormat4 finds a resting handler, a scheduled message that becomes due, and one that can still be cancelled.
func (u *shopUpgrade) continueFormat4() {
	t, ctx, store := u.t, u.t.Context(), u.shop.Store
	findings := operate.Findings(ctx, store)
	isRest := func(f operate.Finding) bool { return strings.HasPrefix(f.Says, shop.Mail+" rests until") }
	require.True(t, slices.ContainsFunc(findings, isRest), "%v", findings)

	testdb.Await(t, u.db, 1, "SELECT COUNT(*) FROM scheduled_messages")
	tx := testdb.Must(u.db.BeginTx(ctx, nil))(t)
	require.True(t, testdb.Must(deduplicator.CancelScheduled(ctx, store, tx, "scheduled-2"))(t))
	require.NoError(t, tx.Commit())
	u.laterOutputs = map[string][]string{"scheduled": {"scheduled-1"}}
}

// continueFormat6 finds the stamp of the event that has set an entity's version, and so holds other content at that version.
func (u *shopUpgrade) continueFormat6() {
	t, ctx, store := u.t, u.t.Context(), u.shop.Store
	tie := shop.Event{Name: "status-tie"}.Message()
	tie.Metadata.Set("number", "5")
	require.NoError(t, u.shop.Input.Publish(shop.Status, tie))
	erase := testdb.Must(operate.Preview(ctx, store, operate.Erase, operate.Filter{Find: tie.UUID}))(t)
	erased, _, err := operate.Do(ctx, store, erase, "operator", "it is not newer")
	require.NoError(t, err)
	require.Equal(t, 1, erased, "held events with the stored version")
}

func (u *shopUpgrade) continueTraffic() {
	t, s := u.t, u.shop
	duplicates := []shop.Event{{Name: "done-1"}, {Name: "done-2", ID: shop.LongID}, {Name: "held-2"}, {Name: "skipped-1"}}
	require.NoError(t, s.Deliver(shop.Stock, duplicates...))
	require.NoError(t, s.Deliver(shop.Stock,
		shop.Event{Name: "done-3"}, shop.Event{Name: "held-4"}, shop.Event{Name: "parked-2"}, shop.Event{Name: "suspect-1"},
		shop.Event{Name: "conflict-1", ID: "done-1"}))
	require.NoError(t, s.Deliver(shop.Accounts, shop.Event{Name: "gap-1", ID: "another key"}, shop.Event{Name: "gap-2"}))
	require.NoError(t, s.Deliver(shop.Status, shop.Event{Name: "status-4"}, shop.Event{Name: "status-6"}))

	replayed := shop.Event{Name: "stamped-1"}.Message()
	replayed.Metadata = u.handover.Stamped
	replayed.Metadata.Set("id", "another key")
	require.NoError(t, s.Input.Publish(shop.Audit, replayed))
	restarted := testdb.Must(producer.New(t.Context(), s.Store, "till"))(t)
	require.NoError(t, restarted.Publisher(s.Input, nil).Publish(shop.Audit, shop.Event{Name: "stamped-2"}.Message()))
}

func (u *shopUpgrade) continueOperations() {
	t, ctx, store := u.t, u.t.Context(), u.shop.Store
	actions := testdb.Must(operate.Deeds(ctx, store, 10))(t)
	actions = slices.DeleteFunc(actions, func(a operate.Deed) bool { return a.Action != operate.Skip })
	require.Len(t, actions, 1)
	require.Equal(t, "cancelled by phone", actions[0].Note)
	require.Len(t, testdb.Must(operate.Entity(ctx, store, "done"))(t), 3, "the trail has the events of both versions")

	parked := testdb.Must(operate.Held(ctx, store, operate.Filter{Reason: deduplicator.Permanent, Entity: "parked"}, 0))(t)
	require.Len(t, parked, 1)
	_, tries, _, err := operate.Show(ctx, store, parked[0].ID)
	require.NoError(t, err)
	require.NotEmpty(t, tries)
	require.Contains(t, tries[0].Error, "invalid quantity")

	do := func(action operate.Action, filter operate.Filter) {
		changed, _, err := operate.Do(ctx, store, testdb.Must(operate.Preview(ctx, store, action, filter))(t), "operator", "fixed")
		require.NoError(t, err)
		require.Equal(t, 1, changed, "%s %v", action, filter)
	}
	do(operate.Retry, operate.Filter{IDs: []int64{parked[0].ID}})
	do(operate.Restore, operate.Filter{Entity: "skipped", Skipped: true})
	do(operate.Erase, operate.Filter{Reason: deduplicator.Conflict})
}

func (u *shopUpgrade) checkResults() {
	t := u.t
	testdb.Await(t, u.db, 0, "SELECT COUNT(*) FROM held_messages")
	testdb.Await(t, u.db, 0, "SELECT COUNT(*) FROM output_messages")
	want := map[string][]string{
		"done":    {"done-1", "done-2", "done-3"},
		"held":    {"held-1", "held-2", "held-3", "held-4"},
		"parked":  {"parked-1", "parked-2"},
		"skipped": {"skipped-1"},
		"suspect": {"suspect-1"},
		"gap":     {"gap-1", "gap-2", "gap-3"},
		"status":  {"status-5", "status-6"},
		"stamped": {"stamped-1", "stamped-2"},
		"paid":    {"paid-1"},
		"unsure":  {"unsure-1"},
	}
	maps.Copy(want, u.laterEffects)
	effects := map[string][]string{}
	rows := testdb.Must(u.db.QueryContext(t.Context(), "SELECT entity, event FROM effects ORDER BY place"))(t)
	defer rows.Close()
	for rows.Next() {
		var entity, event string
		require.NoError(t, rows.Scan(&entity, &event))
		effects[entity] = append(effects[entity], event)
	}
	require.NoError(t, rows.Err())
	require.Equal(t, want, effects)

	want["outbox"] = []string{"outbox-1", "outbox-2"}
	maps.Copy(want, u.laterOutputs)
	outputs := map[string][]string{}
	for _, msg := range u.shop.Outputs() {
		require.True(t, shop.Intact(msg), "output %s", msg.UUID)
		if entity := msg.Metadata.Get("entity"); !slices.Contains(outputs[entity], msg.UUID) {
			outputs[entity] = append(outputs[entity], msg.UUID)
		}
	}
	require.Equal(t, want, outputs)

	charges := u.shop.Charges()
	require.Len(t, charges, 1, "only the charge without a response is repeated")
	require.Equal(t, "unsure-1", charges[0].Event)
	require.Contains(t, u.handover.Charges, charges[0], "it keeps its idempotency key")
}

func (u *shopUpgrade) continueTopic() {
	t, config := u.t, sqlshard.Config{DB: u.database.Open(u.t), Group: "shop", Shards: 2}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	publisher, subscriber := testdb.Must(sqlshard.NewPublisher(config, nil))(t), testdb.Must(sqlshard.NewSubscriber(config, nil))(t)
	defer func() { require.NoError(t, subscriber.Close()) }()
	require.NoError(t, publisher.Publish("queue", shop.Event{Name: "queued-3"}.Message()))
	require.NoError(t, publisher.Close())
	messages := testdb.Must(subscriber.Subscribe(ctx, "queue"))(t)
	for _, want := range []string{"queued-2", "queued-3"} {
		msg, open := <-messages
		require.True(t, open, "%s was not delivered", want)
		msg.Ack()
		require.Equal(t, want, msg.UUID)
		require.True(t, shop.Intact(msg))
	}
}
