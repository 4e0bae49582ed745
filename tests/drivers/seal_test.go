package drivers_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// strength is what a seal promises.
type strength int

const (
	complete   strength = iota // Nothing becomes durable before the group commits.
	noCommit                   // Only what the offender itself writes after a rollback can.
	detectOnly                 // The group can be committed in part, and ProcessGroup says so.
)

const (
	groupSize = 5
	offender  = 2 // the position of the message whose handler ends the transaction
	sealPool  = 2
)

var errPlanned = errors.New("planned")

func TestHandlerCannotEndItsGroup(t *testing.T) {
	t.Parallel()
	for _, level := range []sql.IsolationLevel{sql.LevelReadCommitted, sql.LevelRepeatableRead, sql.LevelSerializable} {
		t.Run(level.String(), func(t *testing.T) {
			testdb.On(t, []testdb.Driver{testdb.PGX, testdb.PQ, testdb.MySQL}, func(t *testing.T, database *testdb.Database) {
				store := openStore(t, database.Open(t), deduplicator.Isolation(level))
				endTransactionEachWayAndWantSeal(t, store, database.Open(t), complete)
				checkIsolation(t, store, database.Open(t), level)
			})
			t.Run("pgxstore", func(t *testing.T) {
				database := testdb.Create(t, testdb.PGX)
				store := openPgxStore(t, database.DSN, deduplicator.Isolation(level))
				endTransactionEachWayAndWantSeal(t, store, database.Open(t), complete)
				checkIsolation(t, store, database.Open(t), level)
			})
		})
	}
}

func TestSealOnSQLite(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		enforced int
		table    string
		want     strength
	}{
		"foreign keys on":      {1, "child (id int PRIMARY KEY REFERENCES child)", noCommit},
		"no foreign keys":      {0, "child (id int)", noCommit},
		"foreign keys ignored": {0, "child (id int PRIMARY KEY REFERENCES child)", detectOnly},
	} {
		t.Run(name, func(t *testing.T) {
			testdb.On(t, []testdb.Driver{testdb.SQLite, testdb.SQLite3}, func(t *testing.T, database *testdb.Database) {
				database.DSN += fmt.Sprintf("&_pragma=foreign_keys(%d)", test.enforced)
				db := database.Open(t)
				testdb.Exec(t, db, "CREATE TABLE "+test.table)
				store := openStore(t, db)
				db.SetMaxOpenConns(1)
				endTransactionEachWayAndWantSeal(t, store, database.Open(t), test.want)
				testdb.Want(t, db, test.enforced, "PRAGMA foreign_keys")
			})
		})
	}
}

// The seal keeps a handler from committing its transaction group early, for example by sending COMMIT. It must hold
// behind PgBouncer too: a second pool may see nothing but what the offender itself writes after a rollback.
func TestSealThroughPgBouncer(t *testing.T) {
	t.Parallel()
	dsn := services.NewInstance(t, services.PgBouncer, services.NewInstance(t, services.Postgres)).Value()
	pgx, pq := dsn+"&default_query_exec_mode=exec", dsn+"&binary_parameters=yes"
	for name, store := range map[string]*deduplicator.Store{
		"pgx":      openStore(t, openPool(t, "pgx", pgx)),
		"pq":       openStore(t, openPool(t, "postgres", pq)),
		"pgxstore": openPgxStore(t, pgx),
	} {
		t.Run(name, func(t *testing.T) { endTransactionEachWayAndWantSeal(t, store, openPool(t, "pgx", pgx), noCommit) })
	}
}

func TestSealOnGalera(t *testing.T) {
	t.Parallel()
	dsn := services.NewInstance(t, services.Galera).Value() + "&interpolateParams=true"
	endTransactionEachWayAndWantSeal(t, openStore(t, openPool(t, "mysql", dsn)), openPool(t, "mysql", dsn), detectOnly)
}

func TestSealWithoutXA(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.MySQL)
	endTransactionEachWayAndWantSeal(t, openStore(t, database.Open(t), deduplicator.NoXA()), database.Open(t), detectOnly)
}

func openPool(t *testing.T, driver, dsn string) *sql.DB {
	t.Helper()
	db := testdb.Must(sql.Open(driver, dsn))(t)
	t.Cleanup(func() { _ = db.Close() })
	return db
}

func openStore(t *testing.T, db *sql.DB, opts ...deduplicator.Option) *deduplicator.Store {
	t.Helper()
	db.SetMaxOpenConns(sealPool)
	return teststore.Open(t, db, opts...)
}

func openPgxStore(t *testing.T, dsn string, opts ...deduplicator.Option) *deduplicator.Store {
	t.Helper()
	config := testdb.Must(pgxpool.ParseConfig(dsn))(t)
	config.MaxConns = sealPool
	pool := testdb.Must(pgxpool.NewWithConfig(t.Context(), config))(t)
	t.Cleanup(pool.Close)
	return testdb.Must(pgxstore.Open(t.Context(), pool, opts...))(t)
}

// endTransactionEachWayAndWantSeal lets one handler of a group end the transaction in every way, ignore the errors and write on.
func endTransactionEachWayAndWantSeal(t *testing.T, store *deduplicator.Store, observer *sql.DB, want strength) {
	t.Helper()
	testdb.Exec(t, observer, "CREATE TABLE IF NOT EXISTS effects (handler varchar(200), n int, PRIMARY KEY (handler, n))")
	harmless := []string{"DELETE FROM suspect_messages", "SAVEPOINT s;ROLLBACK TO SAVEPOINT s"}
	acts := append(slices.Clone(harmless), "tx.Commit", "tx.Rollback", "COMMIT", "ROLLBACK", "BEGIN", "COMMIT;BEGIN",
		"ROLLBACK;BEGIN", "ROLLBACK AND CHAIN", "CREATE TABLE IF NOT EXISTS other (n int)")
	if core.StoreOf(store).Database().Dialect == sqldb.MySQL {
		testdb.Exec(t, observer, "CREATE PROCEDURE own() BEGIN START TRANSACTION; COMMIT; END")
		testdb.Exec(t, observer, "CREATE TABLE locks (id int PRIMARY KEY, n int)")
		testdb.Exec(t, observer, "INSERT INTO locks SELECT i, 0 FROM "+testdb.Numbers(100))
		acts = append(acts, "CALL own()", "deadlock")
	}
	for _, act := range acts {
		for _, ending := range []string{"succeeds", "fails", "times out"} {
			t.Run(act+" and "+ending, func(t *testing.T) {
				c := &sealCase{t: t, store: store, observer: observer, want: want, act: act, ending: ending}
				err := c.run()
				if err != nil && ending == "succeeds" && slices.Contains(harmless, act) {
					t.Errorf("a harmless handler fails: %v", err)
				}
				c.checkOutcome(err)
				c.checkConnections()
			})
		}
	}
}

// sealCase is one group. The name of its test is the name of its handler.
type sealCase struct {
	t           *testing.T
	store       *deduplicator.Store
	observer    *sql.DB
	want        strength
	act, ending string
	begun       int
}

func (c *sealCase) insert(n int) string {
	return fmt.Sprintf("INSERT INTO effects VALUES ('%s', %d)", c.t.Name(), n)
}

func (c *sealCase) effects(condition string) int {
	return testdb.Count(c.t, c.observer, "SELECT COUNT(*) FROM effects WHERE handler = '"+c.t.Name()+"' AND "+condition)
}

// claims counts the durable claims from a position on.
func (c *sealCase) claims(from int) int {
	const query = "SELECT COUNT(*) FROM processed_messages WHERE consumer_name = '%s' AND message_key >= '%d'"
	return testdb.Count(c.t, c.observer, fmt.Sprintf(query, c.t.Name(), from))
}

func (c *sealCase) run() error {
	ctx, cancel := context.WithCancel(c.t.Context())
	defer cancel()
	claims := make([]core.Claim, groupSize)
	for i := range claims {
		claims[i] = core.Claim{Handler: c.t.Name(), Key: strconv.Itoa(i)}
	}
	return core.StoreOf(c.store).ProcessGroup(ctx, claims, func(tx *core.Tx) (int, error) {
		for i := range claims {
			c.begun++
			if i == offender {
				c.offend(ctx, tx)
			}
			_, _ = tx.ExecContext(ctx, c.insert(i))
			if i >= offender && c.want != detectOnly {
				c.checkNothingDurable("a kill now")
			}
			switch {
			case i == offender && c.ending == "fails":
				return c.begun, &core.WorkError{Err: errPlanned}
			case i == offender && c.ending == "times out":
				cancel()
				return c.begun, &core.WorkError{Err: ctx.Err()}
			}
			if err := tx.Verify(ctx); err != nil {
				return c.begun, err
			}
		}
		return c.begun, nil
	})
}

func (c *sealCase) offend(ctx context.Context, tx *core.Tx) {
	for statement := range strings.SplitSeq(c.act, ";") {
		switch statement {
		case "tx.Commit":
			_ = tx.Commit()
		case "tx.Rollback":
			_ = tx.Rollback()
		case "deadlock":
			c.deadlock(ctx, tx)
		default:
			_, _ = tx.ExecContext(ctx, statement)
		}
	}
}

// deadlock makes tx the victim of a deadlock: InnoDB picks the transaction that has changed fewer rows.
func (c *sealCase) deadlock(ctx context.Context, tx *core.Tx) {
	const lock = "UPDATE locks SET n = n + 1 WHERE id "
	other := testdb.Must(c.observer.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelReadCommitted}))(c.t)
	testdb.Must(other.ExecContext(ctx, lock+"> 1"))(c.t)
	testdb.Must(tx.ExecContext(ctx, lock+"= 1"))(c.t)
	done := make(chan error)
	go func() {
		_, err := other.ExecContext(ctx, lock+"= 1")
		done <- errors.Join(err, other.Rollback())
	}()
	if _, err := tx.ExecContext(ctx, lock+"= 2"); !sqldb.Transient(err) {
		c.t.Errorf("error %v, want a deadlock", err)
	}
	testdb.NoError(c.t, <-done)
}

func (c *sealCase) checkNothingDurable(when string) {
	whose := "n >= 0"
	if c.want != complete {
		whose = fmt.Sprint("n <> ", offender)
	}
	if claims, effects := c.claims(0), c.effects(whose); claims > 0 || effects > 0 {
		c.t.Errorf("%s leaves %d claims and %d effects", when, claims, effects)
	}
}

func (c *sealCase) checkOutcome(err error) {
	ended := core.Raised(err, core.ErrTxEnded)
	switch {
	case err == nil:
		if claims, effects := c.claims(0), c.effects("n >= 0"); claims != groupSize || effects != groupSize {
			c.t.Errorf("success leaves %d claims and %d effects, want %d each", claims, effects, groupSize)
		}
	case !ended:
		c.checkNothingDurable(err.Error())
		if c.ending == "succeeds" && c.effects("n >= 0") > 0 {
			c.t.Errorf("the offender's effect is durable, and %q does not say so", err)
		}
	case c.want != complete && core.Raised(err, core.ErrRolledBack) && c.begun == offender+1:
		c.checkNothingDurable(err.Error())
	case c.want != detectOnly:
		c.t.Errorf("the seal gave way: %v", err)
	case c.claims(c.begun) > 0:
		c.t.Errorf("messages that did not begin are claimed after %q", err)
	}
}

// checkConnections checks that each connection of the pool commits an ordinary write.
func (c *sealCase) checkConnections() {
	db := core.StoreOf(c.store).Database()
	size := db.Stats().MaxOpenConnections
	for i := range size {
		conn := testdb.Must(db.Conn(c.t.Context()))(c.t)
		c.t.Cleanup(func() { _ = conn.Close() })
		testdb.Must(conn.ExecContext(c.t.Context(), c.insert(-1-i)))(c.t)
	}
	if n := c.effects("n < 0"); n != size {
		c.t.Errorf("%d of %d connections commit their writes", n, size)
	}
}

// checkIsolation checks that the sealed transaction has the store's isolation level.
func checkIsolation(t *testing.T, store *deduplicator.Store, observer *sql.DB, want sql.IsolationLevel) {
	t.Helper()
	var got string
	err := core.StoreOf(store).ProcessGroup(t.Context(), []core.Claim{{Handler: "level", Key: "a"}}, func(tx *core.Tx) (int, error) {
		if core.StoreOf(store).Database().Dialect == sqldb.PostgreSQL {
			return 1, tx.QueryRowContext(t.Context(), "SHOW transaction_isolation").Scan(&got)
		}
		got = observedIsolation(t, tx, observer).String()
		return 1, nil
	})
	if err != nil || !strings.EqualFold(got, want.String()) {
		t.Errorf("isolation %q, error %v; want %v", got, err, want)
	}
}

// observedIsolation tells the level by its behaviour, since no variable of MySQL has that of the current transaction.
func observedIsolation(t *testing.T, tx *core.Tx, observer *sql.DB) sql.IsolationLevel {
	t.Helper()
	const read = "SELECT n FROM locks WHERE id = 1"
	var before, after int
	testdb.NoError(t, tx.QueryRowContext(t.Context(), read).Scan(&before))
	if observer.QueryRowContext(t.Context(), read+" FOR UPDATE NOWAIT").Scan(&after) != nil {
		return sql.LevelSerializable
	}
	testdb.Exec(t, observer, "UPDATE locks SET n = n + 1 WHERE id = 1")
	testdb.NoError(t, tx.QueryRowContext(t.Context(), read).Scan(&after))
	if after == before {
		return sql.LevelRepeatableRead
	}
	return sql.LevelReadCommitted
}
