package drivers_test

import (
	"database/sql"
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestMissingParentIsToldFromOtherViolations(t *testing.T) {
	t.Parallel()
	drivers := []testdb.Driver{testdb.PGX, testdb.PQ, testdb.MySQL, testdb.SQLite, testdb.SQLite3}
	testdb.On(t, drivers, func(t *testing.T, database *testdb.Database) {
		dialect := database.Driver.Dialect
		if dialect == sqldb.SQLite {
			database.DSN += "&_pragma=foreign_keys(1)"
		}
		db := database.Open(t)
		const columns = "customer integer NOT NULL, FOREIGN KEY (customer) REFERENCES customers (id)"
		testdb.Exec(t, db, "CREATE TABLE customers (id integer PRIMARY KEY)")
		testdb.Exec(t, db, "CREATE TABLE orders ("+columns+")")
		testdb.Exec(t, db, "INSERT INTO customers VALUES (1)")
		testdb.Exec(t, db, "INSERT INTO orders VALUES (1)")
		for statement, want := range map[string]bool{
			"INSERT INTO orders VALUES (2)":    true,
			"UPDATE orders SET customer = 2":   true,
			"INSERT INTO orders VALUES (NULL)": false,
			"INSERT INTO customers VALUES (1)": false,
			"DELETE FROM customers":            dialect == sqldb.SQLite, // It has one error for both directions.
		} {
			_, err := db.ExecContext(t.Context(), statement)
			require.True(t, sqldb.DataError(err), "%s: %v", statement, err)
			assert.Equal(t, want, sqldb.MissingParent(fmt.Errorf("handler: %w", err)), "%s: %v", statement, err)
			assert.False(t, sqldb.Deadlock(err), err)
		}
		if dialect == sqldb.MySQL { // It cannot defer a constraint.
			return
		}
		testdb.Exec(t, db, "CREATE TABLE invoices ("+columns+" DEFERRABLE INITIALLY DEFERRED)")
		tx := testdb.Must(db.BeginTx(t.Context(), nil))(t)
		testdb.Must(tx.ExecContext(t.Context(), "INSERT INTO invoices VALUES (2)"))(t)
		err := tx.Commit()
		assert.True(t, sqldb.MissingParent(err), err)
	})
}

func TestDeadlockIsRecognized(t *testing.T) {
	t.Parallel()
	testdb.On(t, []testdb.Driver{testdb.PGX, testdb.PQ, testdb.MySQL}, func(t *testing.T, database *testdb.Database) {
		db := database.Open(t)
		testdb.Exec(t, db, "CREATE TABLE stock (product integer PRIMARY KEY, sold integer)")
		testdb.Exec(t, db, "INSERT INTO stock VALUES (0, 0), (1, 0)")
		sell := func(tx *sql.Tx, product int) error {
			_, err := tx.ExecContext(t.Context(), fmt.Sprint("UPDATE stock SET sold = sold + 1 WHERE product = ", product))
			return err
		}
		var orders [2]*sql.Tx
		for i := range orders {
			orders[i] = testdb.Must(db.BeginTx(t.Context(), nil))(t)
			require.NoError(t, sell(orders[i], i))
		}
		results := make(chan error)
		for i, tx := range orders {
			go func() { results <- errors.Join(sell(tx, 1-i), tx.Rollback()) }()
		}
		err := errors.Join(<-results, <-results)
		assert.True(t, sqldb.Deadlock(err), err)
	})
}
