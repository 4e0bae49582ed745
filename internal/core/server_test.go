package core_test

import (
	"database/sql"
	"errors"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

var readOnly = map[sqldb.Dialect]string{
	sqldb.PostgreSQL: "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY",
	sqldb.MySQL:      "SET SESSION TRANSACTION READ ONLY",
}

// V23: a standby was accepted, and then each message failed. A server that took no writes any
// more was not left, though new connections would have reached its successor.
func TestV23_ReadOnlyServer(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		db := database.Open(t)
		store := open(t, db)
		var conns []*sql.Conn
		for range testdb.PoolSize {
			conn, err := db.Conn(t.Context())
			if err == nil {
				_, err = conn.ExecContext(t.Context(), readOnly[database.Driver.Dialect])
			}
			if err != nil {
				t.Fatal(err)
			}
			conns = append(conns, conn)
		}
		for _, conn := range conns {
			_ = conn.Close()
		}
		refused(t, db, deduplicator.ErrUnavailable, "primary")
		if _, err := core.StoreOf(store).Process(t.Context(), claimOf("works"), nothing); !errors.Is(err, deduplicator.ErrUnavailable) {
			t.Errorf("error %v, want %v", err, deduplicator.ErrUnavailable)
		}
		works(t, store)
	})
}
