//go:build unix

package bench_test

import (
	"context"
	"database/sql"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// BenchmarkRelay drains a backlog from PostgreSQL into a publisher that only waits. Run it with -benchtime 1x.
// In "slow", there are 2,000 outputs, and each publish takes a fixed time. "young" counts the rows read per
// output, for 20,000 that were stored just before the relay starts.
func BenchmarkRelay(b *testing.B) {
	b.Run("slow", func(b *testing.B) {
		size := scaled(b, 2000)
		rate := func(perCall time.Duration) func() float64 {
			return func() float64 { return drainBacklog(b, size, size, perCall).perSecond }
		}
		compareRates(b, 1, // The publisher's sleep decides the rate, so further rounds would add nothing.
			contender{"600ms", "", rate(600 * time.Millisecond)},
			contender{"1200ms", "600ms", rate(1200 * time.Millisecond)})
	})
	b.Run("young", func(b *testing.B) {
		size := scaled(b, 20_000)
		b.ReportMetric(drainBacklog(b, size, max(1, size/2), 0).rowsPerOutput, "rows/output")
	})
}

// drained is what a relay took for its outputs.
type drained struct{ perSecond, rowsPerOutput float64 }

// drainBacklog stores outputs, starts a relay at once and waits until it has published them, or for 25 seconds.
func drainBacklog(b *testing.B, outputs, entities int, perCall time.Duration) drained {
	b.ReportMetric(0, "ns/op")
	config, rows := testdb.Must(pgx.ParseConfig(testdb.Create(b, testdb.PGX).DSN))(b), &selectedRows{}
	config.Tracer = rows
	db, broker := stdlib.OpenDB(*config), &waitingPublisher{perCall: perCall}
	defer func() { require.NoError(b, db.Close()) }()
	store := testdb.Must(deduplicator.Open(b.Context(), db))(b)
	outbox := deduplicator.NewOutbox(store, broker, deduplicator.OutboxLogger(watermill.NopLogger{}))

	messages := make([]*message.Message, outputs)
	for i := range messages {
		messages[i] = message.NewMessage(watermill.NewUUID(), []byte("x"))
		messages[i].Metadata.Set(ordering.PartitionKeyMetadata, strconv.Itoa(i%entities))
	}
	require.NoError(b, sqldb.InTx(b.Context(), db, nil, func(tx *sql.Tx) error {
		return outbox.Publish(b.Context(), tx, "orders", messages...)
	}))
	testdb.Exec(b, db, "ANALYZE output_messages") // As autovacuum would within a minute.

	rows.Store(0)
	started := time.Now()
	defer async.Background(b.Context(), func(ctx context.Context) {
		if err := outbox.Run(ctx); err != nil {
			b.Error(err)
		}
	})()
	for broker.published.Load() < int64(outputs) && time.Since(started) < 25*time.Second {
		time.Sleep(10 * time.Millisecond)
	}
	published := float64(broker.published.Load())
	return drained{perSecond: published / time.Since(started).Seconds(), rowsPerOutput: float64(rows.Load()) / published}
}

// waitingPublisher is a broker whose calls take the same time whatever their size, as behind a lagging replica.
type waitingPublisher struct {
	perCall   time.Duration
	published atomic.Int64
}

func (p *waitingPublisher) Publish(_ string, messages ...*message.Message) error {
	time.Sleep(p.perCall)
	p.published.Add(int64(len(messages)))
	return nil
}

func (*waitingPublisher) Close() error { return nil }

// selectedRows counts the rows that queries return.
type selectedRows struct{ atomic.Int64 }

func (*selectedRows) TraceQueryStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceQueryStartData) context.Context {
	return ctx
}

func (s *selectedRows) TraceQueryEnd(_ context.Context, _ *pgx.Conn, data pgx.TraceQueryEndData) {
	if data.CommandTag.Select() {
		s.Add(data.CommandTag.RowsAffected())
	}
}
