package outbox

import (
	"context"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	// Statements are planned again when the table has grown by replanFactor, unless it is still cheap to scan.
	replanFactor = 4
	replanBytes  = 128 << 10

	// planGenerations bounds how many texts of one statement a connection caches.
	planGenerations = 8

	// sizeInterval is how often an instance that only publishes directly reads the table's size.
	sizeInterval = time.Second
)

// planCache makes PostgreSQL plan the outbox's statements again after a burst. It is safe for concurrent use.
//
// The table is usually empty, also when autovacuum analyzes it. A connection then caches plans that scan it, and keeps
// them until the next analysis, however large the table becomes. Drivers and poolers cache a statement by its text, so
// a comment with a new number gets a new plan.
type planCache struct {
	generation atomic.Int32

	mu       sync.Mutex
	smallest int64 // The table's least size in this generation, in bytes. Plans may have been made for that size.
	readAt   time.Time
}

// current returns the text under which a statement has a plan that suits the table's size.
func (c *planCache) current(statement string) string {
	if generation := c.generation.Load(); generation > 0 {
		return statement + " /* " + strconv.Itoa(int(generation)) + " */"
	}
	return statement
}

// startReading reports whether the size was last read at least interval ago, and if so notes that it is read now.
func (c *planCache) startReading(interval time.Duration) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.readAt) < interval {
		return false
	}
	c.readAt = time.Now()
	return true
}

func (c *planCache) noteSize(bytes int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.smallest = min(c.smallest, bytes)
	if bytes >= max(replanBytes, replanFactor*c.smallest) {
		c.smallest = bytes
		c.generation.Store(c.generation.Load()%planGenerations + 1)
	}
}

// watchSize reads the table's size for its [planCache], unless it has done so within interval. It ignores errors,
// because only the cost of statements depends on it. It is called only after a write or a large read, so an idle service
// sends no query. On Citus and on engines that imitate PostgreSQL, the rows are on other nodes.
func (t *Table) watchSize(ctx context.Context, interval time.Duration) {
	if sqldb.ProductOf(t.db).Name != sqldb.PostgreSQLServer || sqldb.IsCitus(t.db) || !t.plans.startReading(interval) {
		return
	}
	_ = t.withConnection(ctx, writeTimeout, func(ctx context.Context) error {
		var bytes int64
		const query = "SELECT pg_relation_size(to_regclass($1))"
		err := t.db.QueryRowContext(ctx, query, t.db.Table("output_messages")).Scan(&bytes)
		if err == nil {
			t.plans.noteSize(bytes)
		}
		return err
	})
}
