package pgxstore_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/storetest"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func must[V any](value V, err error) func(t testing.TB) V { return testdb.Must(value, err) }

var noError = testdb.NoError

// open returns a store on a pool of n connections, and the pool.
func open(t testing.TB, n int32) (*deduplicator.Store, *pgxpool.Pool) {
	t.Helper()
	config := must(pgxpool.ParseConfig(testdb.Create(t, testdb.PGX).DSN))(t)
	config.MaxConns = n
	pool := must(pgxpool.NewWithConfig(t.Context(), config))(t)
	t.Cleanup(pool.Close)
	store := must(pgxstore.Open(t.Context(), pool))(t)
	t.Cleanup(func() { _ = core.StoreOf(store).Database().Close() })
	must(pool.Exec(t.Context(), "CREATE TABLE stock (product text PRIMARY KEY, quantity int)"))(t)
	return store, pool
}

func TestStore(t *testing.T) {
	t.Parallel()
	store, _ := open(t, testdb.PoolSize)
	storetest.Test(t, store.DB())
}

// DBTX is what sqlc generates for pgx/v5 with copyfrom and batch.
type DBTX interface {
	CopyFrom(ctx context.Context, tableName pgx.Identifier, columnNames []string, rowSrc pgx.CopyFromSource) (int64, error)
	SendBatch(context.Context, *pgx.Batch) pgx.BatchResults
	Query(context.Context, string, ...any) (pgx.Rows, error)
	QueryRow(context.Context, string, ...any) pgx.Row
}

type sale struct {
	Product  string
	Quantity int
}

// sell uses each way of pgx to write and read.
func sell(ctx context.Context, db DBTX, id string) error {
	if _, err := db.CopyFrom(ctx, pgx.Identifier{"stock"}, []string{"product", "quantity"}, pgx.CopyFromRows([][]any{{id + "a", 10}, {id + "b", 20}})); err != nil {
		return err
	}
	var batch pgx.Batch
	batch.Queue("UPDATE stock SET quantity = quantity - 1 WHERE product = $1", id+"a")
	batch.Queue("SELECT quantity FROM stock WHERE product = $1", id+"a")
	left := 0
	batch.Queue("SELECT quantity FROM stock WHERE product = $1", id+"b").QueryRow(func(row pgx.Row) error { return row.Scan(&left) })
	results := db.SendBatch(ctx, &batch)
	var quantity int
	tag, err := results.Exec()
	if err := errors.Join(err, results.QueryRow().Scan(&quantity), results.Close()); err != nil || tag.RowsAffected() != 1 || quantity != 9 || left != 20 {
		return fmt.Errorf("batch: %v, %d, %d: %w", tag, quantity, left, err)
	}
	rows, err := db.Query(ctx, "SELECT product, quantity FROM stock WHERE product LIKE $1 || '%' ORDER BY product", id)
	if err != nil {
		return err
	}
	sales, err := pgx.CollectRows(rows, pgx.RowToStructByName[sale])
	if want := []sale{{id + "a", 9}, {id + "b", 20}}; err != nil || !slices.Equal(sales, want) {
		return fmt.Errorf("query: %v, want %v: %w", sales, want, err)
	}
	rows, _ = db.Query(ctx, "SELECT 7 AS number, NULL AS nothing, 'apple' AS text") // CollectExactlyOneRow returns the error
	if values, err := pgx.CollectExactlyOneRow(rows, pgx.RowToMap); err != nil || fmt.Sprint(values) != "map[nothing:<nil> number:7 text:apple]" {
		return fmt.Errorf("values: %v: %w", values, err)
	}
	if err := db.QueryRow(ctx, "SELECT quantity FROM stock WHERE product = 'none'").Scan(&quantity); !errors.Is(err, pgx.ErrNoRows) {
		return fmt.Errorf("no row: %w", err)
	}
	return nil
}

// V25: a pool of pgx had no limit for database/sql, so everything hung when more messages came
// than it had connections.
func TestV25_HandlersOfPGX(t *testing.T) {
	t.Parallel()
	store, pool := open(t, 2)
	var running sync.WaitGroup
	for i := range 20 {
		running.Go(func() {
			claim := core.Claim{Handler: "stock", Key: fmt.Sprint(i / 2)}
			_, err := core.StoreOf(store).Process(t.Context(), claim, func(ctx context.Context, _ *core.Tx) error {
				tx := pgxstore.Tx(ctx)
				undone, err := tx.Begin(ctx)
				if err != nil {
					return err
				}
				if _, err := undone.Exec(ctx, "DELETE FROM stock"); err != nil {
					return err
				}
				return errors.Join(undone.Rollback(ctx), sell(ctx, tx, claim.Key+"-"))
			})
			if err != nil {
				t.Error(err)
			}
		})
	}
	running.Wait()
	var products int
	if err := pool.QueryRow(t.Context(), "SELECT COUNT(*) FROM stock").Scan(&products); err != nil || products != 2*10 {
		t.Errorf("%d products, want 20; error %v", products, err)
	}
}

// A function that a handler calls gets the transaction by the context too, and begins savepoints of
// its own. They had the same names: the outer one went back to the inner one only.
func TestSavepointsWithinOneAnother(t *testing.T) {
	t.Parallel()
	store, pool := open(t, 1)
	_, err := core.StoreOf(store).Process(t.Context(), core.Claim{Handler: "stock", Key: "1"}, func(ctx context.Context, _ *core.Tx) error {
		errEmpty := errors.New("the pears are sold out")
		err := pgx.BeginFunc(ctx, pgxstore.Tx(ctx), func(tx pgx.Tx) error {
			if _, err := tx.Exec(ctx, "INSERT INTO stock VALUES ('apple', 1)"); err != nil {
				return err
			}
			return pgx.BeginFunc(ctx, pgxstore.Tx(ctx), func(pgx.Tx) error { return errEmpty })
		})
		if !errors.Is(err, errEmpty) {
			return err
		}
		return nil // the event is done without an effect
	})
	var products int
	if err := errors.Join(err, pool.QueryRow(t.Context(), "SELECT COUNT(*) FROM stock").Scan(&products)); err != nil || products != 0 {
		t.Errorf("%d products, want none; error %v", products, err)
	}
}

// V23: connections to a server that takes no writes any more are those of the pool.
func TestV23_ReadOnlyServerIsLeft(t *testing.T) {
	t.Parallel()
	store, pool := open(t, 1)
	must(pool.Exec(t.Context(), "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY"))(t)
	for _, want := range []error{deduplicator.ErrUnavailable, nil} {
		_, err := core.StoreOf(store).Process(t.Context(), core.Claim{Handler: "stock", Key: "1"}, func(context.Context, *core.Tx) error { return nil })
		if !errors.Is(err, want) {
			t.Errorf("error %v, want %v", err, want)
		}
	}
}

// A message that is stored in a transaction of pgx is sent if that is committed.
func TestOutboxInTransaction(t *testing.T) {
	t.Parallel()
	store, pool := open(t, 4)
	broker := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, watermill.NopLogger{})
	t.Cleanup(func() { _ = broker.Close() })
	outbox := deduplicator.NewOutbox(store, broker)
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() {
		if err := outbox.Run(ctx); err != nil {
			t.Error(err)
		}
	})
	defer running.Wait()
	defer stop()
	for _, event := range []string{"undone", "done"} {
		tx := must(pool.Begin(t.Context()))(t)
		end := tx.Commit
		if event == "undone" {
			end = tx.Rollback
		}
		noError(t, errors.Join(outbox.Publish(t.Context(), pgxstore.Transaction(tx), "orders", message.NewMessage(event, []byte{0xff})), end(t.Context())))
	}
	messages := must(broker.Subscribe(t.Context(), "orders"))(t)
	if msg := <-messages; msg.UUID != "done" || string(msg.Payload) != "\xff" {
		t.Errorf("message %s with %q was sent", msg.UUID, msg.Payload)
	} else {
		msg.Ack()
	}
}

// An error of a statement is the handler's, and nothing is left.
func TestErrors(t *testing.T) {
	t.Parallel()
	store, pool := open(t, 2)
	for name, statement := range map[string]func(ctx context.Context, tx pgx.Tx) error{
		"exec":      func(ctx context.Context, tx pgx.Tx) error { _, err := tx.Exec(ctx, "nonsense"); return err },
		"query":     func(ctx context.Context, tx pgx.Tx) error { _, err := tx.Query(ctx, "nonsense"); return err },
		"query row": func(ctx context.Context, tx pgx.Tx) error { return tx.QueryRow(ctx, "SELECT 1/0").Scan(new(int)) },
		"batch": func(ctx context.Context, tx pgx.Tx) error {
			var batch pgx.Batch
			batch.Queue("SELECT 1")
			batch.Queue("SELECT 1/0")
			return tx.SendBatch(ctx, &batch).Close()
		},
	} {
		_, err := core.StoreOf(store).Process(t.Context(), core.Claim{Handler: "stock", Key: name}, func(ctx context.Context, _ *core.Tx) error {
			tx := pgxstore.Tx(ctx)
			if _, err := tx.Exec(ctx, "INSERT INTO stock VALUES ($1, 1)", name); err != nil {
				t.Error(err)
			}
			return statement(ctx, tx)
		})
		if err == nil || errors.Is(err, deduplicator.ErrUnavailable) {
			t.Errorf("%s: error %v", name, err)
		}
	}
	var products int
	if err := pool.QueryRow(t.Context(), "SELECT COUNT(*) FROM stock").Scan(&products); err != nil || products != 0 {
		t.Errorf("%d products, want none; error %v", products, err)
	}
}

// BEGIN goes with the first statement, whatever that is, and how it ends.
func TestTransactionsOfDatabaseSQL(t *testing.T) {
	t.Parallel()
	store, pool := open(t, 1) // so each transaction has the connection of the one before
	insert := "INSERT INTO stock VALUES ('apple', $1)"
	for name, do := range map[string]func(tx *sql.Tx) error{
		"no statement": func(*sql.Tx) error { return nil },
		"exec":         func(tx *sql.Tx) error { _, err := tx.Exec(insert, 1); return err },
		"query":        func(tx *sql.Tx) error { return tx.QueryRow(insert+" RETURNING quantity", 1).Scan(new(int)) },
		"prepared": func(tx *sql.Tx) error {
			stmt, err := tx.Prepare(insert)
			if err == nil {
				_, err = stmt.Exec(1)
			}
			return err
		},
	} {
		tx, err := sqldb.Begin(t.Context(), core.StoreOf(store).Database(), nil)
		if err := errors.Join(err, do(tx.Tx), tx.Rollback()); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		if tx, err = sqldb.Begin(t.Context(), core.StoreOf(store).Database(), nil); err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(do(tx.Tx), tx.Commit()); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		tag, err := pool.Exec(t.Context(), "DELETE FROM stock")
		if want := name != "no statement"; err != nil || (tag.RowsAffected() == 1) != want {
			t.Errorf("%s: %d rows were committed; error %v", name, tag.RowsAffected(), err)
		}
	}
	tx := must(sqldb.Begin(t.Context(), core.StoreOf(store).Database(), nil))(t)
	if _, err := tx.Exec("INSERT INTO stock SELECT 'apple', 1/$1", 0); err == nil {
		t.Error("a statement that fails returned no error")
	}
	if err := tx.Commit(); !errors.Is(err, pgx.ErrTxCommitRollback) {
		t.Errorf("a commit after a failed statement returned %v", err)
	}
}

// A store of deduplicator.Open has no transactions of pgx.
func TestTxOfAnotherStore(t *testing.T) {
	t.Parallel()
	store := must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.PGX)))(t)
	_, _ = core.StoreOf(store).Process(t.Context(), core.Claim{Handler: "stock", Key: "1"}, func(ctx context.Context, _ *core.Tx) error {
		defer func() {
			if said := fmt.Sprint(recover()); !strings.Contains(said, "must be one of pgxstore.Open") {
				t.Errorf("it panics with %s", said)
			}
		}()
		pgxstore.Tx(ctx)
		return nil
	})
}

// A context that ends, as at a rebalance, rolls back while the handler still reads. If the rows
// came from the connection meanwhile, it would be a data race.
func TestContextEndsWhileTheHandlerReads(t *testing.T) {
	t.Parallel()
	store, _ := open(t, 1)
	ctx, cancel := context.WithCancel(t.Context())
	_, err := core.StoreOf(store).Process(ctx, core.Claim{Handler: "stock", Key: "1"}, func(ctx context.Context, _ *core.Tx) error {
		rows, err := pgxstore.Tx(ctx).Query(ctx, "SELECT 'apple' AS product, i AS quantity FROM generate_series(1, 50000) i")
		cancel()
		if err != nil {
			return err
		}
		sales, err := pgx.CollectRows(rows, pgx.RowToStructByName[sale])
		if len(sales) != 50_000 {
			t.Errorf("%d rows", len(sales))
		}
		return err
	})
	if !errors.Is(err, context.Canceled) {
		t.Errorf("error %v", err)
	}
}

// openDB returns a pool of OpenDB on a database with the table effects.
func openDB(t *testing.T, database *testdb.Database, configure ...func(*pgx.ConnConfig)) *sql.DB {
	t.Helper()
	config := must(pgx.ParseConfig(database.DSN))(t)
	for _, change := range configure {
		change(config)
	}
	db := pgxstore.OpenDB(*config)
	t.Cleanup(func() { _ = db.Close() })
	db.SetMaxOpenConns(testdb.PoolSize)
	db.SetMaxIdleConns(testdb.PoolSize)
	testdb.Exec(t, db, "CREATE TABLE effects (id text)")
	return db
}

func TestOpenDBIsAnOrdinaryPoolForOtherCode(t *testing.T) {
	t.Parallel()
	db := openDB(t, testdb.Create(t, testdb.PGX))
	db.SetMaxOpenConns(1)
	insert := must(db.PrepareContext(t.Context(), "INSERT INTO effects VALUES ($1)"))(t)
	defer func() { noError(t, insert.Close()) }()
	tx := must(db.BeginTx(t.Context(), nil))(t)
	must(tx.StmtContext(t.Context(), insert).ExecContext(t.Context(), "a"))(t)
	noError(t, tx.Rollback())
	if testdb.Count(t, db, "SELECT COUNT(*) FROM effects") != 0 {
		t.Error("a prepared statement ran outside its transaction")
	}

	if _, ok := db.Driver().(*stdlib.Driver); !ok {
		t.Errorf("the driver is a %T", db.Driver())
	}
	conn := must(db.Conn(t.Context()))(t)
	defer func() { noError(t, conn.Close()) }()
	noError(t, conn.Raw(func(driverConn any) error {
		return driverConn.(interface{ Conn() *pgx.Conn }).Conn().Ping(t.Context())
	}))
}

func TestLateBeginKeepsTheIsolationLevel(t *testing.T) {
	t.Parallel()
	db := openDB(t, testdb.Create(t, testdb.PGX).With(t, "default_transaction_isolation", "serializable"))
	for _, level := range []sql.IsolationLevel{sql.LevelReadCommitted, sql.LevelRepeatableRead, sql.LevelSerializable} {
		store := must(deduplicator.Open(t.Context(), db, deduplicator.Isolation(level)))(t)
		claim := core.Claim{Handler: "stock", Key: level.String()}
		must(core.StoreOf(store).Process(t.Context(), claim, func(ctx context.Context, _ *core.Tx) error {
			var got string
			err := pgxstore.Tx(ctx).QueryRow(ctx, "SHOW transaction_isolation").Scan(&got)
			if !strings.EqualFold(got, level.String()) {
				t.Errorf("the handler runs at the wrong isolation level: %s, want %s", got, level)
			}
			return err
		}))(t)
	}
}

func TestStatementAfterACombinedClaimIsEnded(t *testing.T) {
	t.Parallel()
	if testdb.OnCitus() {
		t.Skip("Citus has no combined claim")
	}
	store := must(deduplicator.Open(t.Context(), openDB(t, testdb.Create(t, testdb.PGX))))(t)
	combined := core.StoreOf(store).NewCombinedClaim(core.ClaimParts{HoldCheck: true})
	claim := combined.Of(core.Claim{Handler: "stock", Key: "a"}, heldstore.Waiter{Entity: "a"}, nil)
	ctx, expire := context.WithCancel(t.Context())
	defer expire()
	var ended error
	_, _ = core.StoreOf(store).Process(ctx, claim, func(_ context.Context, tx *core.Tx) error {
		time.AfterFunc(100*time.Millisecond, expire)
		_, ended = tx.ExecContext(t.Context(), "SELECT pg_sleep(30)")
		return ended
	})
	if ended == nil {
		t.Error("the session of an abandoned transaction was not ended")
	}
	if !must(core.StoreOf(store).Process(t.Context(), claim, func(context.Context, *core.Tx) error { return nil }))(t) {
		t.Error("the abandoned transaction has recorded its key")
	}
}

func TestJoinTxRequiresALevel(t *testing.T) {
	t.Parallel()
	store, pool := open(t, 4)
	_, err := core.StoreOf(store).Process(t.Context(), core.Claim{Handler: "stock", Key: "a"}, func(ctx context.Context, _ *core.Tx) error {
		must(pgxstore.JoinTx(ctx, pgx.ReadCommitted))(t)
		_, err := pgxstore.JoinTx(ctx, pgx.RepeatableRead)
		require.ErrorIs(t, err, middleware.ErrIsolation)
		_, err = pgxstore.JoinTx(ctx, "repeatable")
		require.ErrorIs(t, err, deduplicator.ErrInvalidOption)

		// The caller's own transaction hides that of the handler, and so does its level.
		own := must(pool.BeginTx(ctx, pgx.TxOptions{IsoLevel: pgx.RepeatableRead}))(t)
		defer func() { noError(t, own.Rollback(ctx)) }()
		require.Same(t, own, must(pgxstore.JoinTx(pgxstore.WithTx(ctx, own), pgx.RepeatableRead))(t))
		_, err = pgxstore.JoinTx(pgxstore.WithTx(ctx, own), pgx.Serializable)
		require.ErrorIs(t, err, middleware.ErrIsolation)
		return nil
	})
	require.NoError(t, err)
}

func ExampleJoinTx() {
	_, err := pgxstore.JoinTx(context.Background(), pgx.RepeatableRead)
	if errors.Is(err, middleware.ErrNoTx) {
		fmt.Println("outside a handler, the repository begins its own transaction")
	}
	// Output: outside a handler, the repository begins its own transaction
}
