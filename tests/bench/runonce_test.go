//go:build unix

package bench_test

import (
	"context"
	"database/sql"
	"fmt"
	"hash/crc32"
	"testing"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// BenchmarkRunOnce compares middleware.RunOnce with a hand-written transaction that first inserts the key into a table of
// its own. Each call has a new key, and inserts one row. "once" shares the pool of "hand", and "pgxstore" has a pgxpool.
func BenchmarkRunOnce(b *testing.B) {
	for _, driver := range []testdb.Driver{testdb.PGX, testdb.MySQL, testdb.SQLite} {
		for _, goroutines := range []int{1, 16} {
			if driver.Dialect == sqldb.SQLite && goroutines > 1 {
				continue // It has one writer at a time.
			}
			b.Run(fmt.Sprintf("%s-%d-goroutines", driver.Name, goroutines), func(b *testing.B) {
				compareRunOnce(newRig(b, driver, goroutines), goroutines)
			})
		}
	}
}

func compareRunOnce(r *rig, goroutines int) {
	r.ReportMetric(0, "ns/op")
	r.exec("CREATE TABLE inbox (name varchar(40), request_key varchar(40), fingerprint bigint NOT NULL, " +
		"created_at timestamp NOT NULL DEFAULT CURRENT_TIMESTAMP, PRIMARY KEY (request_key, name))")
	db, content := core.StoreOf(r.store).Database(), []byte(`{"account": "7", "cents": 500}`)
	claim := db.Bind("INSERT INTO inbox (name, request_key, fingerprint) VALUES ('top-up', ?, ?) ON CONFLICT DO NOTHING")
	if db.Dialect == sqldb.MySQL {
		claim = "INSERT IGNORE INTO inbox (name, request_key, fingerprint) VALUES ('top-up', ?, ?)"
	}
	insert := db.Bind("INSERT INTO effects (id) VALUES (?)")
	work := func(ctx context.Context, tx *sql.Tx, key string) error {
		_, err := tx.ExecContext(ctx, insert, key)
		return err
	}

	byHand := func() error {
		ctx, key := r.Context(), watermill.NewUUID()
		tx, err := r.db.BeginTx(ctx, nil)
		if err != nil {
			return err
		}
		defer tx.Rollback() //nolint:errcheck // After Commit it does nothing.
		if _, err := tx.ExecContext(ctx, claim, key, crc32.ChecksumIEEE(content)); err != nil {
			return err
		}
		if err := work(ctx, tx, key); err != nil {
			return err
		}
		return tx.Commit()
	}
	once := func(store *deduplicator.Store) func() float64 {
		return calling(r.B, goroutines, func() error {
			key := watermill.NewUUID()
			_, err := middleware.RunOnce(r.Context(), store, "top-up", key, content, func(ctx context.Context) error {
				return work(ctx, middleware.Tx(ctx), key)
			})
			return err
		})
	}
	contenders := []contender{{"hand", "", calling(r.B, goroutines, byHand)}, {"once", "hand", once(r.store)}}
	if db.Dialect == sqldb.PostgreSQL {
		contenders = append(contenders, contender{"pgxstore", "hand", once(r.openPool())})
	}
	compareRates(r.B, roundsOr(r.B, mainRounds), contenders...)
	keys := testdb.Count(r, r.db, "SELECT (SELECT COUNT(*) FROM inbox) + (SELECT COUNT(*) FROM processed_messages)")
	testdb.Want(r, r.db, keys, "SELECT COUNT(*) FROM effects")
}
