package pgxstore_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// probeWatch counts statements, and among them the one with which the store probes an unknown driver.
type probeWatch struct{ statements, probes atomic.Int32 }

func (w *probeWatch) TraceQueryStart(ctx context.Context, _ *pgx.Conn, query pgx.TraceQueryStartData) context.Context {
	w.statements.Add(1)
	if strings.Contains(query.SQL, "harmless_error") {
		w.probes.Add(1)
	}
	return ctx
}

func (*probeWatch) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

// The probe would leave an error in the server's log.
func TestOpenDoesNotProbeItsOwnDriver(t *testing.T) {
	t.Parallel()
	config, watch := must(pgxpool.ParseConfig(testdb.Create(t, testdb.PGX).DSN))(t), new(probeWatch)
	config.ConnConfig.Tracer = watch
	pool := must(pgxpool.NewWithConfig(t.Context(), config))(t)
	t.Cleanup(pool.Close)
	must(pgxstore.Open(t.Context(), pool))(t)
	if statements, probes := watch.statements.Load(), watch.probes.Load(); statements == 0 || probes > 0 {
		t.Errorf("%d of %d statements were probes, want some statements and no probe", probes, statements)
	}
}
