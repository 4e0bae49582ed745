package retention_test

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// oldRowInserts take an expression for the time of row i, and the rows' source.
var oldRowInserts = map[string]string{
	"processed_messages": "(consumer_name, message_key, processed_at) SELECT 'stock', i, %s FROM %s",
	"trail":              "(entity, consumer_name, message_key, number, stale, done_at) SELECT i, 'stock', i, 0, false, %s FROM %s",
	"external_effects": "(idempotency_key, consumer_name, message_key, effect, state, token, attempts, lease_until, first_tried_at)" +
		" SELECT i, 'stock', i, 'mail', 'done', '', 1, '2001-01-01', %s FROM %s",
}

// insertOldRows inserts n rows of the year 2001, whose times are step microseconds apart.
func insertOldRows(t *testing.T, db *sqldb.Database, table string, n, step int) {
	t.Helper()
	time := db.Dialect.FromEpoch(fmt.Sprintf("1000000000000000 + i * %d", step))
	exec(t, db.DB, "INSERT INTO "+table+" "+fmt.Sprintf(oldRowInserts[table], time, testdb.Numbers(n)))
}

func TestCleaningBesideAnOpenSnapshotReadsRowsInProportion(t *testing.T) {
	t.Parallel()
	if testdb.OnCitus() {
		t.Skip("the coordinator has no statistics of the workers' tables")
	}
	for name, tt := range map[string]struct {
		table string
		step  int
	}{
		"keys": {"processed_messages", 1}, "keys of one time": {"processed_messages", 0},
		"trail": {"trail", 1}, "ledger": {"external_effects", 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			small, large := rowsReadByClean(t, tt.table, 5000, tt.step), rowsReadByClean(t, tt.table, 50_000, tt.step)
			t.Logf("%d and %d rows were read", small, large)
			require.LessOrEqual(t, large, 15*small)
		})
	}
}

func rowsReadByClean(t *testing.T, table string, n, step int) int {
	t.Helper()
	database := testdb.Create(t, testdb.PGX)
	db, other := database.Open(t), database.Open(t)
	db.SetMaxOpenConns(1)
	store := open(t, db, deduplicator.Retention(day))
	exec(t, db, "ALTER TABLE "+table+" SET (autovacuum_enabled = false)")
	insertOldRows(t, core.StoreOf(store).Database(), table, n, step)
	exec(t, db, "ANALYZE "+table)

	backup := must(other.BeginTx(t.Context(), &sql.TxOptions{Isolation: sql.LevelRepeatableRead}))(t)
	must(backup.ExecContext(t.Context(), "SELECT 1"))(t)
	require.EqualValues(t, n, must(store.Clean(t.Context(), "stock"))(t))
	noError(t, backup.Rollback())

	noError(t, db.Close()) // A session reports its statistics when it ends, at the latest.
	ofTable := " WHERE relid = '" + table + "'::regclass"
	testdb.Await(t, other, n, "SELECT n_tup_del FROM pg_stat_user_tables"+ofTable)
	return count(t, other, "SELECT seq_tup_read + (SELECT SUM(idx_tup_read) FROM pg_stat_user_indexes"+ofTable+
		") FROM pg_stat_user_tables"+ofTable)
}

func TestBatchesDeleteAllOldRowsAndNoOthers(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		store := open(t, db, deduplicator.Retention(day))
		const n = 3500
		insertOldRows(t, core.StoreOf(store).Database(), "processed_messages", n, 1)
		insertOldRows(t, core.StoreOf(store).Database(), "trail", n, 0)
		insertOldRows(t, core.StoreOf(store).Database(), "external_effects", n, 1001)
		exec(t, db, "UPDATE processed_messages SET processed_at = '1001-02-03 04:05:06.789' WHERE message_key LIKE '1%'")
		exec(t, db, "UPDATE processed_messages SET consumer_name = 'other' WHERE message_key = '2000'")
		exec(t, db, "UPDATE processed_messages SET processed_at = "+core.StoreOf(store).Database().Dialect.Now()+" WHERE message_key = '3000'")
		exec(t, db, "UPDATE external_effects SET state = 'unknown' WHERE message_key = '1500'")

		require.EqualValues(t, 3*n-3, must(store.Clean(t.Context(), "stock"))(t))
		testdb.Want(t, db, 2, "SELECT COUNT(*) FROM processed_messages WHERE message_key IN ('2000', '3000')")
		testdb.Want(t, db, 1, "SELECT COUNT(*) FROM external_effects WHERE message_key = '1500'")
	})
}

// expiry is the age at which a row is deleted under a retention of a day.
const expiry = day + time.Hour

// numbersAfter is testdb.Numbers for the n numbers after first.
func numbersAfter(first, n int) string {
	return fmt.Sprintf("(SELECT i + %d AS i FROM %s) later", first, testdb.Numbers(n))
}

// wantTwoInstancesToClean gives each table a few batches of old rows, which two instances must delete together.
func wantTwoInstancesToClean(t *testing.T, db *sqldb.Database, limit time.Duration, connect func() *sql.DB) {
	t.Helper()
	const old = 2500
	for table := range oldRowInserts {
		insertOldRows(t, db, table, old, 1000)
	}
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	var instances sync.WaitGroup
	for _, store := range []*deduplicator.Store{
		open(t, connect(), deduplicator.Retention(day)), open(t, connect(), deduplicator.Retention(day)),
	} {
		instances.Go(func() {
			if deleted, err := store.Clean(ctx, "stock"); err != nil {
				t.Errorf("after %d rows: %v", deleted, err)
			}
		})
	}
	instances.Wait()
	for table, column := range map[string]string{
		"processed_messages": "processed_at", "trail": "done_at", "external_effects": "first_tried_at",
	} {
		testdb.Want(t, db.DB, 0, "SELECT COUNT(*) FROM "+table+" WHERE "+column+" < '2002-01-01'")
	}
}

func TestCleanReturnsAlthoughRowsExpireAsFastAsItDeletesThem(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		if database.Driver == testdb.SQLite {
			database.DSN = testdb.SQLiteDSN(database.Name, time.Minute)
		}
		db := core.StoreOf(open(t, database.Open(t))).Database()
		var batches atomic.Int64
		wantTwoInstancesToClean(t, db, wait.Limit(), func() *sql.DB {
			var isTrailBatch atomic.Bool
			return testdb.Hook(t, database.Open(t), func(ctx context.Context, e sqlhook.Event) (err error) {
				if strings.Contains(e.Query, "DELETE") && strings.Contains(e.Query, "done_at") {
					isTrailBatch.Store(true)
				}
				if e.Step == sqlhook.CommitDone && isTrailBatch.Swap(false) {
					source := numbersAfter(10_000*int(batches.Add(1)), 1000)
					_, err = db.ExecContext(ctx, "INSERT INTO trail "+fmt.Sprintf(oldRowInserts["trail"], db.Dialect.FromNow(-expiry), source))
				}
				return err
			})
		})
		require.Positive(t, batches.Load(), "no rows expired meanwhile")
	})
}

func TestTwoInstancesCleanWhileAThousandRowsExpireEachSecond(t *testing.T) {
	t.Parallel()
	if !need.Long() {
		t.Skip("only in the long form")
	}
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		if database.Driver == testdb.SQLite {
			database.DSN = testdb.SQLiteDSN(database.Name, time.Minute)
		}
		db := core.StoreOf(open(t, database.Open(t), deduplicator.Retention(day))).Database()
		const first, seconds = 10_000, 180
		began := time.Now().Add(-expiry)
		at := db.Dialect.FromEpoch(fmt.Sprintf("%d + (i - %d) * 1000", began.UnixMicro(), first))
		for table, insert := range oldRowInserts {
			exec(t, db.DB, "INSERT INTO "+table+" "+fmt.Sprintf(insert, at, numbersAfter(first, seconds*1000)))
		}
		beforeCleaning := db.Dialect.FromEpoch(fmt.Sprint(time.Now().Add(-expiry).UnixMicro()))
		require.Less(t, time.Since(began)-expiry, seconds*time.Second, "the rows have stopped expiring")
		// The rows that expired during the inserts can be a large backlog.
		wantTwoInstancesToClean(t, db, 10*wait.Limit(), func() *sql.DB { return database.Open(t) })
		testdb.Want(t, db.DB, 0, "SELECT COUNT(*) FROM processed_messages WHERE processed_at < "+beforeCleaning)
		testdb.Want(t, db.DB, 0, "SELECT COUNT(*) FROM trail WHERE done_at < "+beforeCleaning)
		testdb.Want(t, db.DB, 0, "SELECT COUNT(*) FROM external_effects WHERE first_tried_at < "+beforeCleaning)
	})
}

func TestLaterBatchesUseTheIndex(t *testing.T) {
	t.Parallel()
	plans := map[testdb.Driver]struct{ analyze, explain, want string }{
		testdb.PGX:    {"ANALYZE ", "EXPLAIN ", `Index Cond: .*processed_at >=`},
		testdb.MySQL:  {"ANALYZE TABLE ", "EXPLAIN FORMAT=JSON ", `access_type": "(range|index_range_scan)"`},
		testdb.SQLite: {"ANALYZE ", "EXPLAIN QUERY PLAN ", `INDEX processed_messages_age \(consumer_name=\? AND processed_at<\?\)`},
	}
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		plain := database.Open(t)
		store := open(t, plain)
		const from = "1000000000001001"
		var statements []string // On SQLite, later batches are like the first.
		db := testdb.Hook(t, plain, func(_ context.Context, e sqlhook.Event) error {
			isBounded := strings.Contains(e.Query, "processed_at >=") ||
				database.Driver == testdb.SQLite && strings.Contains(e.Query, "ORDER BY processed_at")
			if e.Step == sqlhook.Statement && isBounded {
				withHandler := strings.Replace(strings.Replace(e.Query, "$1", "?", 1), "?", "'stock'", 1)
				statements = append(statements, strings.NewReplacer("$2", from, "?", from).Replace(withHandler))
			}
			return nil
		})
		insertOldRows(t, core.StoreOf(store).Database(), "processed_messages", 2500, 1)
		must(open(t, db, deduplicator.Retention(day)).Clean(t.Context(), "stock"))(t)
		require.NotEmpty(t, statements)

		insertOldRows(t, core.StoreOf(store).Database(), "processed_messages", 20_000, 1)
		plan := plans[database.Driver]
		exec(t, plain, plan.analyze+"processed_messages")
		for _, statement := range statements {
			require.Regexp(t, plan.want, planOf(t, plain, plan.explain+statement), statement)
		}
	})
}

// planOf returns the last column of each row of an EXPLAIN.
func planOf(t *testing.T, db *sql.DB, explain string) string {
	t.Helper()
	rows := must(db.QueryContext(t.Context(), explain))(t)
	columns := make([]any, len(must(rows.Columns())(t)))
	return strings.Join(must(sqldb.Collect(rows, nil, func(scan sqldb.Scan) (line string, err error) {
		for i := range columns {
			columns[i] = &line
		}
		err = scan(columns...)
		return line, err
	}))(t), "\n")
}
