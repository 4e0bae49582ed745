package pgxstore_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"net/netip"
	"testing"
	"time"
	"uuid"

	"github.com/jackc/pgx/v5/pgtype"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

type destination struct{ City string }

// refusingScanner counts its calls, and has an error that reads like one of database/sql.
type refusingScanner struct{ calls int }

func (s *refusingScanner) Scan(any) error {
	s.calls++
	return errors.New("unsupported Scan into refusingScanner")
}

// pgxInteger can be scanned only by pgx's codecs.
type pgxInteger struct{ n pgtype.Int8 }

func (i *pgxInteger) ScanInt64(n pgtype.Int8) error {
	i.n = n
	return nil
}

// scanCase scans an expression into a new value, and returns that.
type scanCase struct {
	expression string
	scan       func(*sql.Row) (any, error)
}

func scanInto[T any](expression string) scanCase {
	return scanCase{expression, func(row *sql.Row) (any, error) {
		var value T
		err := row.Scan(&value)
		return value, err
	}}
}

func TestJoinDBScansInAHandlerAsThePoolDoes(t *testing.T) {
	t.Parallel()
	accepted := []scanCase{
		scanInto[[]string](`ARRAY['a,b', '"', '', 'NULL']`),
		scanInto[[]*string](`ARRAY['a', NULL]`),
		scanInto[[]string](`'{}'::text[]`),
		scanInto[[]string](`NULL::text[]`),
		scanInto[[]string](`ARRAY['small', 'large']::size[]`),
		scanInto[*[]int32](`ARRAY[1, 2]`),
		scanInto[[][]int64](`ARRAY[[1, 2], [3, 9007199254740993]]::int8[]`),
		scanInto[[]float64](`ARRAY[0.1, 1e-300]::float8[]`),
		scanInto[[][]byte](`ARRAY['\x00ff'::bytea]`),
		scanInto[[]time.Time](`ARRAY['2026-03-29 01:30:00+00'::timestamptz]`),
		scanInto[destination](`'{"City": "Lyon"}'::jsonb`),
		scanInto[*destination](`'{"City": "Lyon"}'::json`),
		scanInto[*destination](`NULL::jsonb`),
		scanInto[map[string][]int](`'{"a": [1]}'::jsonb`),
		scanInto[[]string](`'["a"]'::jsonb`),
		scanInto[json.RawMessage](`'{"City": "Lyon"}'::jsonb`),
		scanInto[pgtype.Range[int32]](`int4range(1, 5)`),
		scanInto[netip.Prefix](`'10.0.0.0/8'::cidr`),
		scanInto[[16]byte](`'5b1f0c9e-7d2a-4c68-9e3b-a41d6f08c2e7'::uuid`),
		scanInto[uuid.UUID](`'5b1f0c9e-7d2a-4c68-9e3b-a41d6f08c2e7'::uuid`),
		scanInto[pgxInteger](`7`),
		scanInto[string](`ARRAY['a']`),
	}
	refused := []scanCase{
		scanInto[[]string](`ARRAY['a', NULL]`),
		scanInto[[]int32](`true`),
		scanInto[destination](`'Lyon'::text`),
		scanInto[destination](`'\x7b7d'::bytea`),
		scanInto[destination](`NULL::jsonb`),
		scanInto[json.RawMessage](`'{}'::text`),
		scanInto[time.Time](`'12:30'::time`),
		scanInto[time.Time](`NULL::timestamptz`),
		scanInto[refusingScanner](`ARRAY['a']`),
		scanInto[*refusingScanner](`ARRAY['a']`),
	}
	pool := testdb.Open(t, testdb.PGX)
	testdb.Exec(t, pool, "CREATE TYPE size AS ENUM ('small', 'large')")
	db := middleware.JoinDB(pool)
	t.Cleanup(func() { _ = db.Close() })

	compare := func(ctx context.Context) {
		for i, c := range append(accepted, refused...) {
			want, wantErr := c.scan(pool.QueryRowContext(ctx, "SELECT "+c.expression))
			got, err := c.scan(db.QueryRowContext(ctx, "SELECT "+c.expression))
			assert.Equal(t, i < len(accepted), wantErr == nil, "%s into %T on the pool: %v", c.expression, want, wantErr)
			assert.Equal(t, wantErr == nil, err == nil, "%s into %T: %v", c.expression, got, err)
			assert.Equal(t, want, got, c.expression)
		}
	}
	store := core.StoreOf(teststore.Open(t, pool))
	_, err := store.Process(t.Context(), teststore.Claim("1"), func(ctx context.Context, _ *core.Tx) error {
		compare(ctx)
		return middleware.RunInTx(ctx, db, sql.LevelDefault, func(ctx context.Context, _ *sql.Tx) error {
			compare(ctx)
			return nil
		})
	})
	require.NoError(t, err)
}
