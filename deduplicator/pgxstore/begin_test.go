package pgxstore_test

import (
	"context"
	"database/sql"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestRollbackUndoesAFirstStatementThatTheStoresDriverDoesNotSee(t *testing.T) {
	t.Parallel()
	store, _ := open(t, 2)
	db := store.DB()
	conn := must(db.Conn(t.Context()))(t)
	defer func() { noError(t, conn.Close()) }()
	prepared := must(conn.PrepareContext(t.Context(), "INSERT INTO stock VALUES ('apple', 1)"))(t)
	defer func() { noError(t, prepared.Close()) }()

	for name, first := range map[string]func() error{
		"an earlier prepared statement": func() error { _, err := prepared.ExecContext(t.Context()); return err },
		"COPY": func() error {
			return conn.Raw(func(inner any) error {
				_, err := inner.(interface{ Conn() *pgx.Conn }).Conn().CopyFrom(
					t.Context(), pgx.Identifier{"stock"}, []string{"product"}, pgx.CopyFromRows([][]any{{"pear"}}))
				return err
			})
		},
	} {
		tx := must(conn.BeginTx(t.Context(), nil))(t)
		noError(t, first())
		noError(t, tx.Rollback())
		require.Zero(t, testdb.Count(t, db, "SELECT COUNT(*) FROM stock"), name)
	}
}

// loneBegins counts the requests that have nothing but BEGIN.
type loneBegins struct{ atomic.Int32 }

func (n *loneBegins) TraceQueryStart(ctx context.Context, _ *pgx.Conn, query pgx.TraceQueryStartData) context.Context {
	if query.SQL == "begin" {
		n.Add(1)
	}
	return ctx
}

func (*loneBegins) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

func TestRunInTxOnAPgxpoolSendsBeginWithItsFirstStatement(t *testing.T) {
	t.Parallel()
	config, lone := must(pgxpool.ParseConfig(testdb.Create(t, testdb.PGX).DSN))(t), new(loneBegins)
	config.ConnConfig.Tracer = lone
	pool := must(pgxpool.NewWithConfig(t.Context(), config))(t)
	t.Cleanup(pool.Close)
	db := must(pgxstore.Open(t.Context(), pool))(t).DB()
	joined := middleware.JoinDB(db)
	t.Cleanup(func() { _ = joined.Close() })

	lone.Store(0)
	for _, on := range []*sql.DB{db, joined} {
		noError(t, middleware.RunInTx(t.Context(), on, sql.LevelDefault, func(ctx context.Context, tx *sql.Tx) error {
			_, err := tx.ExecContext(ctx, "SELECT 1")
			return err
		}))
	}
	require.Zero(t, lone.Load())

	noError(t, must(db.BeginTx(t.Context(), nil))(t).Rollback())
	require.EqualValues(t, 1, lone.Load(), "other code's transaction must begin at once")
}
