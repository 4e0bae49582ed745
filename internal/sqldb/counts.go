package sqldb

import (
	"maps"
	"sync"
	"time"
)

// An exact count reads every row. So a count above largeCount is cached, for reusePerRow times the number of rows.
const (
	largeCount  = 10_000
	reusePerRow = 500 * time.Microsecond
)

// CountCache keeps the results of large counts for a caller that asks periodically, such as a metric. The zero value is
// ready for use, and is safe for concurrent use.
type CountCache[T any] struct {
	mu     sync.Mutex
	counts map[string]cachedCount[T]
}

type cachedCount[T any] struct {
	result  T
	expires time.Time
}

// Get returns the result that was put under a name, unless that has expired.
func (c *CountCache[T]) Get(name string) (result T, found bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.counts, func(_ string, count cachedCount[T]) bool { return time.Now().After(count.expires) })
	count, found := c.counts[name]
	return count.result, found
}

// Put replaces the result for a name. It is kept for at most maxAge, and only if more than 10,000 rows were counted.
func (c *CountCache[T]) Put(name string, result T, rows int64, maxAge time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if rows <= largeCount {
		delete(c.counts, name)
		return
	}
	if c.counts == nil {
		c.counts = map[string]cachedCount[T]{}
	}
	c.counts[name] = cachedCount[T]{result, time.Now().Add(min(time.Duration(rows)*reusePerRow, maxAge))}
}
