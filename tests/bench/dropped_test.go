package bench_test

import (
	"strconv"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// BenchmarkDroppedEvents counts the transactions that a healthy, a duplicate and a stale event take under RejectStale on
// PostgreSQL. Each transaction of a message tries to claim its key once, so the server counts those inserts, with a
// sequence that no rollback resets. It fails unless each event takes exactly one.
func BenchmarkDroppedEvents(b *testing.B) {
	const events = 100
	db := testdb.Open(b, testdb.PGX)
	store := testdb.Must(deduplicator.Open(b.Context(), db))(b)
	testdb.Exec(b, db, `CREATE SEQUENCE claims; SELECT nextval('claims');
		CREATE FUNCTION count_claim() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM nextval(''claims''); RETURN NEW; END';
		CREATE TRIGGER count_claim BEFORE INSERT ON processed_messages FOR EACH ROW EXECUTE FUNCTION count_claim()`)

	var calls atomic.Int64
	broker, router := aheadtest.New(1), message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(),
		middleware.RejectStale(ordering.FromMetadata("entity"), ordering.VersionFromMetadata("version"))))
	router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
		calls.Add(1)
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "SELECT 1")
		return err
	})
	defer routers.Run(b, router)()

	for _, kind := range []struct{ name, idPrefix, version string }{
		{"healthy", "new-", "2"}, {"duplicate", "new-", "2"}, {"stale", "old-", "1"},
	} {
		before := testdb.Count(b, db, "SELECT last_value FROM claims")
		for i := range events {
			msg := message.NewMessage(kind.idPrefix+strconv.Itoa(i), nil)
			msg.Metadata = message.Metadata{"entity": strconv.Itoa(i), "version": kind.version}
			broker.Add(0, msg)
		}
		broker.Wait()
		transactions := testdb.Count(b, db, "SELECT last_value FROM claims") - before
		b.ReportMetric(float64(transactions)/events, "transactions/"+kind.name)
		if transactions != events || calls.Load() != events {
			b.Errorf("%d %s events took %d transactions; the handler has run %d times", events, kind.name, transactions, calls.Load())
		}
	}
}
