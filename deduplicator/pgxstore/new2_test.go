package pgxstore_test

import (
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestRequestJoinsItsTransactionOnAPoolOfNew2(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	newPool := func() *pgxpool.Pool {
		// New2 takes the server's settings only as options.
		dsn := strings.Replace(testdb.Create(t, testdb.PGX).DSN, "search_path=", "options=-csearch_path%3D", 1)
		pool := must(pgxpool.New2(ctx, dsn+"&pool_max_conns=4", pgxpool.Options{}))(t)
		t.Cleanup(pool.Close)
		return pool
	}
	joined := pgxstore.JoinPool(newPool())
	request := func(tx pgx.Tx) error { return joined.Ping(pgxstore.WithTx(ctx, tx)) }
	assert.NoError(t, pgx.BeginFunc(ctx, joined, request))
	assert.ErrorContains(t, pgx.BeginFunc(ctx, newPool(), request), "another pool")
}
