//go:build unix

package bench_test

import (
	"database/sql"
	"fmt"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

const (
	// idleSettles outlasts the work that follows a start, and PostgreSQL's delay in publishing its counters.
	idleSettles = 12 * time.Second
	idleWindow  = 20 * time.Second
	snapshotAge = 2 * time.Hour
)

// BenchmarkIdle counts what idle instances cost PostgreSQL. The log is the whole server's, so nothing else may use
// that. Run it with -benchtime 1x. README.md describes each figure.
func BenchmarkIdle(b *testing.B) {
	program := filepath.Join(b.TempDir(), "idle")
	baseline.Go(b, ".", "build", "-o", program, "./idle")
	for _, handlers := range []int{20, 200} {
		b.Run(fmt.Sprint(handlers, "x10"), func(b *testing.B) {
			rates := startFleet(b, program, handlers, 10).measure()
			for _, name := range []string{"statements", "rows", "wal-bytes"} {
				b.ReportMetric(rates[name], name+"/s")
			}
		})
	}
	b.Run("20x3-snapshot", func(b *testing.B) {
		f := startFleet(b, program, 20, 3)
		release := f.ageSnapshot(int(scaled(b, snapshotAge).Seconds()))
		defer release()
		rates := f.measure()
		b.ReportMetric(rates["blocks"], "blocks/s")
		b.ReportMetric(rates["aside"], "aside")
	})
}

// fleet is the instances of one idle service, on new tables.
type fleet struct {
	b         *testing.B
	db        *sql.DB
	instances []*process
}

func startFleet(b *testing.B, program string, handlers, instances int) *fleet {
	b.ReportMetric(0, "ns/op")
	database := testdb.Create(b, testdb.PGX)
	f := &fleet{b: b, db: database.Open(b)}
	for range instances {
		instance := startProcess(b, program, database.DSN, strconv.Itoa(handlers))
		instance.number()
		f.instances = append(f.instances, instance)
	}
	return f
}

// measure returns each counter's rate a second, for all instances together.
func (f *fleet) measure() map[string]float64 {
	const (
		wal    = "SELECT CAST(pg_current_wal_insert_lsn() - '0/0' AS bigint)"
		blocks = "SELECT CAST(SUM(heap_blks_hit + heap_blks_read + COALESCE(idx_blks_hit + idx_blks_read, 0)) AS bigint)" +
			" FROM pg_statio_user_tables WHERE schemaname = current_schema()"
	)
	time.Sleep(idleSettles)
	start := time.Now()
	f.takeCounts()
	walBefore, blocksBefore := testdb.Count(f.b, f.db, wal), testdb.Count(f.b, f.db, blocks)
	time.Sleep(time.Until(start.Add(scaled(f.b, idleWindow))))
	seconds := time.Since(start).Seconds()
	rates := f.takeCounts()
	rates["wal-bytes"] = float64(testdb.Count(f.b, f.db, wal) - walBefore)
	rates["blocks"] = float64(testdb.Count(f.b, f.db, blocks) - blocksBefore)
	for name := range rates {
		rates[name] /= seconds
	}
	return rates
}

// takeCounts returns and resets the counters of the instances.
func (f *fleet) takeCounts() map[string]float64 {
	counts := map[string]float64{}
	for _, instance := range f.instances {
		for _, name := range []string{"statements", "rows", "aside"} {
			counts[name] += instance.ask(name)
		}
	}
	return counts
}

// ageSnapshot takes a snapshot, as pg_dump does, and writes the row versions of that many heartbeats behind it. The
// primary key is built afterwards, since each update would otherwise search all earlier versions.
func (f *fleet) ageSnapshot(heartbeats int) (release func()) {
	snapshot := testdb.Must(f.db.BeginTx(f.b.Context(), &sql.TxOptions{Isolation: sql.LevelRepeatableRead}))(f.b)
	testdb.Must(snapshot.ExecContext(f.b.Context(), "SELECT 1"))(f.b)
	testdb.Exec(f.b, f.db, fmt.Sprintf(`DO $$ DECLARE places tid[]; BEGIN
		SET LOCAL enable_seqscan = off;
		ALTER TABLE %[1]s DROP CONSTRAINT %[1]s_pkey;
		SELECT array_agg(ctid) INTO places FROM %[1]s;
		FOR i IN 1..%[3]d LOOP
			WITH renewed AS (UPDATE %[1]s SET seen_at = clock_timestamp() WHERE ctid = ANY (places) RETURNING ctid AS place)
			SELECT array_agg(place) INTO places FROM renewed;
		END LOOP;
		ALTER TABLE %[1]s ADD PRIMARY KEY (%[2]s);
	END $$`, "process_heartbeats", "process", heartbeats))
	return func() { require.NoError(f.b, snapshot.Rollback()) }
}
