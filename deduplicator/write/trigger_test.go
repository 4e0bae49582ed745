package write_test

import (
	"context"
	"database/sql"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/write"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

const (
	touchTrigger   = "CREATE TRIGGER touch BEFORE UPDATE ON `order` FOR EACH ROW SET NEW.touches = OLD.touches + 1"
	historyTrigger = "CREATE TRIGGER note AFTER UPDATE ON `order` FOR EACH ROW INSERT INTO history (id) VALUES (NEW.id)"
	insertTrigger  = "CREATE TRIGGER born AFTER INSERT ON `order` FOR EACH ROW INSERT INTO history (id) VALUES (NEW.id)"
	generatedID    = "ALTER TABLE `order` ADD n bigint AUTO_INCREMENT UNIQUE"
)

// withTriggers are the statements that give the table an UPDATE trigger, which changes the row or does not.
var withTriggers = map[string][]string{
	"touch":                 {touchTrigger},
	"history":               {historyTrigger},
	"touch, generated id":   {generatedID, touchTrigger},
	"history, generated id": {generatedID, historyTrigger, insertTrigger},
}

// onMySQL runs a test after each list of statements, with and without clientFoundRows.
func onMySQL(t *testing.T, setUps map[string][]string, test func(f fixture)) {
	t.Parallel()
	for name, statements := range setUps {
		t.Run(name, func(t *testing.T) {
			testdb.On(t, []testdb.Driver{testdb.MySQL, testdb.MySQLFoundRows}, func(t *testing.T, database *testdb.Database) {
				f := newFixture(t, database)
				f.exec("ALTER TABLE `order` ADD touches int NOT NULL DEFAULT 0")
				f.exec("CREATE TABLE history (n int AUTO_INCREMENT PRIMARY KEY, id varchar(100))")
				for _, statement := range statements {
					f.exec(statement)
				}
				test(f)
			})
		})
	}
}

func orderAt(id string, version int) write.Row {
	return write.Row{"shop": 1, "id": id, "version": version}
}

// wantEveryResult makes ten writes through tx, which reach every result of an insert.
func (f fixture) wantEveryResult(tx write.Tx, id string, code int) {
	f.Helper()
	ctx, row, other := f.Context(), orderAt(id, 5), orderAt("not "+id, 9)
	row["code"], other["code"] = code, code
	assert.True(f, testdb.Must(f.orders.Insert(ctx, tx, row))(f), "a new row")
	assert.False(f, testdb.Must(f.orders.Insert(ctx, tx, row))(f), "a known row")
	for _, c := range []struct {
		version int
		applies bool
	}{{4, false}, {5, false}, {6, true}} {
		applied, err := f.orders.UpsertNewer(ctx, tx, orderAt(id, c.version), "version")
		assert.NoError(f, err)
		assert.Equal(f, c.applies, applied, "version %d after version 5", c.version)
	}
	assert.NoError(f, f.orders.Upsert(ctx, tx, orderAt(id, 6)))
	assert.NoError(f, f.orders.Upsert(ctx, tx, orderAt(id, 7)))

	_, insertErr := f.orders.Insert(ctx, tx, other)
	_, newerErr := f.orders.UpsertNewer(ctx, tx, other, "version")
	for _, err := range []error{insertErr, newerErr, f.orders.Upsert(ctx, tx, other)} {
		assert.ErrorIs(f, err, write.ErrOtherRow)
	}
}

func TestUpdateTriggerChangesNoResult(t *testing.T) {
	onMySQL(t, withTriggers, func(f fixture) {
		f.wantEveryResult(f.db, "pool", 1)
		f.wantEveryResult(middleware.JoinDB(f.db), "joined", 2)
		require.NoError(f, f.tx(func(tx *sql.Tx) error { f.wantEveryResult(tx, "tx", 3); return nil }))
		f.rows("1 joined   7", "1 pool   7", "1 tx   7")
	})
}

func TestTriggerIsFoundForATableWithASchema(t *testing.T) {
	onMySQL(t, map[string][]string{"history": {historyTrigger}}, func(f fixture) {
		var schema string
		require.NoError(f, f.db.QueryRowContext(f.Context(), "SELECT DATABASE()").Scan(&schema))
		f.orders = write.NewTable(schema+".order", "shop", "id")
		f.wantEveryResult(f.db, "7", 1)
	})
}

func TestUpdateTriggerChangesNoResultOfAHandlerOnJoinDB(t *testing.T) {
	onMySQL(t, map[string][]string{"history": {historyTrigger}}, func(f fixture) {
		store, joined := teststore.Open(f, f.db), middleware.JoinDB(f.db)
		_, err := core.StoreOf(store).Process(f.Context(), core.Claim{Handler: "stock", Key: "a"},
			func(ctx context.Context, _ *core.Tx) error {
				for _, want := range []bool{true, false} {
					isNew, err := f.orders.Insert(ctx, joined, orderAt("7", 1))
					assert.NoError(f, err)
					assert.Equal(f, want, isNew)
				}
				return assert.AnError
			})
		require.ErrorIs(f, err, assert.AnError)
		f.rows() // The writes were a part of the transaction.
	})
}

func TestTriggerThatIsAddedLaterChangesNoResult(t *testing.T) {
	onMySQL(t, map[string][]string{"no trigger yet": nil}, func(f fixture) {
		f.wantEveryResult(f.db, "before", 1)
		f.exec(historyTrigger)
		f.newer(true, orderAt("before", 8)) // With clientFoundRows, only a row that changes reveals the trigger.
		f.wantEveryResult(f.db, "after", 2)
	})
}

func TestOneOfManyCopiesIsTheFirstDespiteATrigger(t *testing.T) {
	onMySQL(t, withTriggers, func(f fixture) {
		var inserted, applied atomic.Int32
		var copies sync.WaitGroup
		f.insert(true, orderAt("7", 1))
		for range 16 { // They share fewer connections.
			copies.Go(func() {
				isApplied, err := f.orders.UpsertNewer(f.Context(), f.db, orderAt("7", 2), "version")
				if assert.NoError(f, err) && isApplied {
					applied.Add(1)
				}
			})
		}
		copies.Wait()
		for range 16 {
			copies.Go(func() {
				isNew, err := f.orders.Insert(f.Context(), f.db, orderAt("8", 1))
				if assert.NoError(f, err) && isNew {
					inserted.Add(1)
				}
			})
		}
		copies.Wait()
		assert.EqualValues(f, 1, inserted.Load(), "new rows")
		assert.EqualValues(f, 1, applied.Load(), "applied versions")

		cancelled, cancel := context.WithCancel(f.Context())
		cancel()
		assert.ErrorIs(f, f.orders.Upsert(cancelled, f.db, orderAt("9", 1)), context.Canceled)
		assert.Zero(f, f.db.Stats().InUse, "connections in use")
	})
}

// countingTx counts its statements.
type countingTx struct {
	write.Tx
	statements int
}

func (c *countingTx) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	c.statements++
	return c.Tx.ExecContext(ctx, query, args...)
}

func (c *countingTx) QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row {
	c.statements++
	return c.Tx.QueryRowContext(ctx, query, args...)
}

func TestWriteIsOneStatementWithoutAnUpdateTrigger(t *testing.T) {
	setUps := map[string][]string{"plain": nil, "generated id": {generatedID}, "insert trigger": {insertTrigger}}
	onMySQL(t, setUps, func(f fixture) {
		f.insert(true, orderAt("first", 1))
		tx := &countingTx{Tx: f.db}
		f.wantEveryResult(tx, "7", 1)
		assert.Equal(f, 10, tx.statements)
	})
}

func TestUpsertKeepsTheSessionsInsertIDInOneStatement(t *testing.T) {
	onMySQL(t, map[string][]string{"plain": nil, "generated id": {generatedID}}, func(f fixture) {
		f.insert(true, orderAt("7", 1))
		require.NoError(f, f.tx(func(tx *sql.Tx) error {
			result := testdb.Must(tx.ExecContext(f.Context(), "INSERT INTO history (id) VALUES ('7')"))(f)
			counted := &countingTx{Tx: tx}
			for _, version := range []int{2, 2} { // The second write changes nothing.
				assert.NoError(f, f.orders.Upsert(f.Context(), counted, orderAt("7", version)))
			}
			var id int64
			assert.NoError(f, tx.QueryRowContext(f.Context(), "SELECT LAST_INSERT_ID()").Scan(&id))
			assert.Equal(f, testdb.Must(result.LastInsertId())(f), id)
			assert.Equal(f, 2, counted.statements)
			return nil
		}))
	})
}

// The statements are those of the comment of [ordering.RequireApplied].
func TestDocumentedUpdateLetsRequireAppliedSeeStaleEventsDespiteATrigger(t *testing.T) {
	onMySQL(t, withTriggers, func(f fixture) {
		apply := func(version int) error {
			f.exec("INSERT INTO `order` (shop, id, version) VALUES (1, '7', -1) ON DUPLICATE KEY UPDATE id = id")
			return ordering.RequireApplied(f.db.ExecContext(f.Context(),
				"UPDATE `order` SET status = ?, version = ? WHERE id = '7' AND version < ?", fmt.Sprint("s", version), version, version))
		}
		require.NoError(f, apply(0))
		require.NoError(f, apply(5))
		require.ErrorIs(f, apply(5), ordering.ErrStale)
		require.ErrorIs(f, apply(4), ordering.ErrStale)
		f.rows("1 7 s5  5")
	})
}
