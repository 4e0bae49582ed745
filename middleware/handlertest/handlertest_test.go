package handlertest_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/handlertest"
)

// shop is what the handlers under test work on.
type shop struct {
	*sql.DB
	dialect sqldb.Dialect
}

type execer interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
}

// take and reserve are the two writes of a handler.
func (s shop) take(msg *message.Message, on execer) error {
	_, err := on.ExecContext(msg.Context(), "UPDATE stock SET qty = qty - 2 WHERE sku = 1")
	return err
}

func (s shop) reserve(msg *message.Message, on execer) error {
	_, err := on.ExecContext(msg.Context(), s.dialect.Rebind("INSERT INTO reservations (id) VALUES (?)"), string(msg.Payload))
	return err
}

const effect = "SELECT COUNT(*) - (SELECT qty FROM stock) FROM reservations"

// recorder is a test that notes its errors.
type recorder struct {
	testing.TB
	errors []string
}

func (r *recorder) Error(args ...any) { r.errors = append(r.errors, fmt.Sprint(args...)) }

func TestHandlers(t *testing.T) {
	t.Parallel()
	remembered := map[string]bool{}
	for _, tt := range []struct {
		name    string
		handler func(s shop, msg *message.Message) error
		want    string        // in the error; empty: the handler is right
		on      sqldb.Dialect // empty: all
	}{
		{name: "writes in its transaction", handler: func(s shop, msg *message.Message) error {
			tx := middleware.Tx(msg.Context())
			return errors.Join(s.take(msg, tx), s.reserve(msg, tx))
		}},
		{name: "goes back to a savepoint", on: sqldb.PostgreSQL, handler: func(s shop, msg *message.Message) error {
			tx := middleware.Tx(msg.Context())
			if _, err := tx.ExecContext(msg.Context(), "SAVEPOINT s"); err != nil {
				return err
			}
			if _, err := tx.ExecContext(msg.Context(), "INSERT INTO stock (sku, qty) VALUES (1, 0)"); err != nil {
				_, err = tx.ExecContext(msg.Context(), "ROLLBACK TO SAVEPOINT s")
				return errors.Join(err, s.take(msg, tx))
			}
			return nil
		}},
		{name: "writes through the pool", want: "outside of its transaction", handler: func(s shop, msg *message.Message) error {
			return s.take(msg, s)
		}},
		{name: "writes through the pool what it can't write twice", want: "duplicate key", on: sqldb.PostgreSQL, handler: func(s shop, msg *message.Message) error {
			return s.reserve(msg, s)
		}},
		{name: "writes one of two through the pool", want: "by 5, the first one by 3. Something was done twice", on: sqldb.PostgreSQL, handler: func(s shop, msg *message.Message) error {
			return errors.Join(s.reserve(msg, middleware.Tx(msg.Context())), s.take(msg, s))
		}},
		{name: "ignores an error", want: `the statement "UPDATE stock SET qty = qty - 2 WHERE sku = 1" fails and the message is tried again: the handler ignores`,
			handler: func(s shop, msg *message.Message) error {
				tx := middleware.Tx(msg.Context())
				_ = s.take(msg, tx)
				return s.reserve(msg, tx)
			}},
		{name: "commits", want: "the handler ended the transaction itself", handler: func(s shop, msg *message.Message) error {
			tx := middleware.Tx(msg.Context())
			return errors.Join(s.reserve(msg, tx), tx.Commit())
		}},
		{name: "remembers", want: "Something is lost", handler: func(s shop, msg *message.Message) error {
			if remembered[string(msg.Payload)] {
				return nil
			}
			remembered[string(msg.Payload)] = true
			return s.take(msg, middleware.Tx(msg.Context()))
		}, on: sqldb.PostgreSQL},
		{name: "does nothing", want: "returns the same as before", handler: func(shop, *message.Message) error { return nil }},
		{name: "waits for its own lock", want: "is not done after", on: sqldb.PostgreSQL, handler: func(s shop, msg *message.Message) error {
			return errors.Join(s.take(msg, middleware.Tx(msg.Context())), s.take(msg, s))
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			drivers := slices.DeleteFunc(slices.Clone(testdb.Servers), func(d testdb.Driver) bool {
				return tt.on != "" && tt.on != d.Dialect
			})
			testdb.On(t, drivers, func(t *testing.T, database *testdb.Database) {
				s := shop{database.Open(t), database.Driver.Dialect}
				for _, query := range []string{
					"CREATE TABLE stock (sku integer PRIMARY KEY, qty integer NOT NULL)",
					"INSERT INTO stock (sku, qty) VALUES (1, 0)",
					"CREATE TABLE reservations (id varchar(40) PRIMARY KEY)",
				} {
					testdb.Exec(t, s.DB, query)
				}
				r := &recorder{TB: t}
				handlertest.Test(r, s.DB, func(msg *message.Message) error { return tt.handler(s, msg) }, newOrder, effect)
				got := strings.Join(r.errors, "\n")
				t.Log(got)
				if (tt.want == "") != (got == "") || !strings.Contains(got, tt.want) {
					t.Errorf("the test says %q, want %q", got, tt.want)
				}
			})
		})
	}
}

func TestEachStatementFailsInTurnAlthoughTheHandlerHasSavepoints(t *testing.T) {
	t.Parallel()
	const reserve, audit = "INSERT INTO reservations VALUES (1)", "INSERT INTO audit VALUES (1)"
	exec := func(ctx context.Context, on execer, statement string) error {
		_, err := on.ExecContext(ctx, statement)
		return err
	}
	inStep := func(ctx context.Context, db *sql.DB, statement string) error {
		return middleware.RunInTx(ctx, db, sql.LevelDefault, func(ctx context.Context, tx *sql.Tx) error {
			return exec(ctx, tx, statement)
		})
	}
	for name, test := range map[string]struct {
		handler func(ctx context.Context, db *sql.DB) error
		isWrong bool
	}{
		"ignored error": {isWrong: true, handler: func(ctx context.Context, db *sql.DB) error {
			_ = exec(ctx, db, reserve) // On MySQL, JoinDB sets a savepoint by itself.
			return exec(ctx, db, audit)
		}},
		"ignored error before a step": {isWrong: true, handler: func(ctx context.Context, db *sql.DB) error {
			_ = exec(ctx, db, reserve)
			return inStep(ctx, db, audit)
		}},
		"two steps": {handler: func(ctx context.Context, db *sql.DB) error {
			return errors.Join(inStep(ctx, db, audit), inStep(ctx, db, reserve))
		}},
		"optional step": {handler: func(ctx context.Context, db *sql.DB) error {
			_ = inStep(ctx, db, reserve)
			return exec(ctx, db, audit)
		}},
		"repeated step": {handler: func(ctx context.Context, db *sql.DB) error {
			if inStep(ctx, db, reserve) == nil {
				return nil
			}
			return inStep(ctx, db, reserve)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T, database *testdb.Database) {
				db, r := middleware.JoinDB(database.Open(t)), &recorder{TB: t}
				t.Cleanup(func() { _ = db.Close() })
				testdb.Exec(t, db, "CREATE TABLE reservations (n integer)")
				testdb.Exec(t, db, "CREATE TABLE audit (n integer)")
				handler := func(msg *message.Message) error { return test.handler(msg.Context(), db) }
				handlertest.Test(r, db, handler, newOrder, "SELECT COUNT(*) FROM reservations")
				got := strings.Join(r.errors, "\n")
				isNamed := strings.Contains(got, reserve) && strings.Contains(got, "the handler ignores this error")
				if (got != "") != test.isWrong || isNamed != test.isWrong {
					t.Errorf("the test says %q", got)
				}
			})
		})
	}
}

func TestRepositoryThatForgetsTheContextIsReported(t *testing.T) {
	t.Parallel()
	for name, forgets := range map[string]bool{"passes it on": false, "forgets it": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T, database *testdb.Database) {
				db := middleware.JoinDB(database.Open(t))
				t.Cleanup(func() { _ = db.Close() })
				testdb.Exec(t, db, "CREATE TABLE reservations (n integer)")
				r := &recorder{TB: t}
				handlertest.Test(r, db, func(msg *message.Message) error {
					ctx := msg.Context()
					if forgets {
						ctx = context.Background()
					}
					tx, err := db.BeginTx(ctx, nil)
					if err != nil {
						return err
					}
					defer func() { _ = tx.Rollback() }()
					if _, err := tx.ExecContext(ctx, "INSERT INTO reservations VALUES (1)"); err != nil {
						return err
					}
					return tx.Commit()
				}, newOrder, "SELECT COUNT(*) FROM reservations")
				got := strings.Join(r.errors, "\n")
				if (got != "") != forgets || strings.Contains(got, "Pass msg.Context() to every call") != forgets {
					t.Errorf("the test says %q", got)
				}
			})
		})
	}
}

// The sum of an empty table is NULL, which can't be converted: a right handler failed its test.
func TestSumOfAnEmptyTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		db := database.Open(t)
		testdb.Exec(t, db, "CREATE TABLE payments (amount integer NOT NULL)")
		handlertest.Test(t, db, func(msg *message.Message) error {
			_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO payments (amount) VALUES (5)")
			return err
		}, newOrder, "SELECT SUM(amount) FROM payments")
	})
}

func TestHandlerIsTestedAtTheIsolationLevelThatItNeeds(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		pool := database.Open(t)
		db := middleware.JoinDB(pool)
		t.Cleanup(func() { _ = db.Close() })
		testdb.Exec(t, pool, "CREATE TABLE reservations (n integer)")
		const effect = "SELECT COUNT(*) FROM reservations"
		at := func(level sql.IsolationLevel, statement string) message.NoPublishHandlerFunc {
			return func(msg *message.Message) error {
				tx, err := db.BeginTx(msg.Context(), &sql.TxOptions{Isolation: level})
				if err != nil {
					return err
				}
				if _, err := tx.ExecContext(msg.Context(), statement); err != nil {
					return errors.Join(err, tx.Rollback())
				}
				return tx.Commit()
			}
		}
		const insert = "INSERT INTO reservations VALUES (1)"
		handlertest.Test(t, pool, at(sql.LevelSerializable, insert), newOrder, effect)
		handlertest.TestGroups(t, pool, at(sql.LevelRepeatableRead, insert), func(int) *message.Message { return newOrder() }, effect)

		r := &recorder{TB: t}
		handlertest.Test(r, pool, at(sql.LevelRepeatableRead, "DELETE FROM reservations WHERE n = 2"), newOrder, effect)
		if len(r.errors) != 1 || !strings.Contains(r.errors[0], "returns the same as before") {
			t.Errorf("of a handler without an effect, the test says %q", r.errors)
		}
	})
}

func TestStatementThatWasPreparedOnThePoolIsRefusedAsDocumented(t *testing.T) {
	t.Parallel()
	require.Contains(t, string(testdb.Must(os.ReadFile("handlertest.go"))(t)), "StmtContext", "Test does not state the limit")
	const insert, count = "INSERT INTO reservations VALUES (1)", "SELECT COUNT(*) FROM reservations"
	pool := testdb.Open(t, testdb.PGX)
	db := middleware.JoinDB(pool)
	t.Cleanup(func() { _ = db.Close() })
	testdb.Exec(t, pool, "CREATE TABLE reservations (id integer)")

	onPool := testdb.Must(pool.PrepareContext(t.Context(), insert))(t)
	r := &recorder{TB: t}
	handlertest.Test(r, pool, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).StmtContext(msg.Context(), onPool).ExecContext(msg.Context())
		return err
	}, newOrder, count)
	require.Contains(t, strings.Join(r.errors, "\n"), "statement from different database")

	joined := testdb.Must(db.PrepareContext(t.Context(), insert))(t)
	handlertest.Test(t, pool, func(msg *message.Message) error {
		_, err := joined.ExecContext(msg.Context())
		return err
	}, newOrder, count)
}
