package outbox

import (
	"context"
	"database/sql"
	"maps"
	"sync"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// LateAfter is how long after its due time a message that is still scheduled is shown as late.
const LateAfter = 30 * time.Second

// A count reads every row, so a large schedule is counted less often the larger it is.
const (
	largeSchedule = 10_000
	reusePerRow   = 500 * time.Microsecond
	maxCountAge   = 10 * time.Minute
)

// ScheduleSample is what one handler or outbox has scheduled.
type ScheduleSample struct {
	Messages, Late int64
	Overdue        time.Duration // Of the message that was due first; 0 if none is due.
}

// ScheduleSampler reads schedules for a caller that asks periodically. The zero value is ready for use with one store,
// and is safe for concurrent use.
type ScheduleSampler struct {
	mu     sync.Mutex
	counts map[string]scheduleCount // Of large schedules, by consumer.
}

type scheduleCount struct {
	messages, late int64
	expires        time.Time
}

// Sample returns a sample for each of handlers, or none without the table. Counts above 10,000 may be up to ten minutes
// old. Overdue is always current.
func (s *ScheduleSampler) Sample(ctx context.Context, store Store, handlers []string) (map[string]ScheduleSample, error) {
	t, samples := store.OutputTable(), map[string]ScheduleSample{}
	if !t.hasSchedule || len(handlers) == 0 {
		return samples, nil
	}
	consumers := make([]string, len(handlers))
	for i, handler := range handlers {
		consumers[i] = sqldb.EncodeKey(handler)
	}
	fronts, err := t.readFronts(ctx, consumers)
	if err != nil {
		return nil, err
	}
	for i, handler := range handlers {
		first, exists := fronts[consumers[i]]
		if !exists {
			samples[handler] = ScheduleSample{}
			continue
		}
		overdue := max(0, time.Since(first.due))
		count, err := s.count(ctx, t, consumers[i], overdue >= LateAfter)
		if err != nil {
			return nil, err
		}
		samples[handler] = ScheduleSample{Messages: count.messages, Late: count.late, Overdue: overdue}
	}
	return samples, nil
}

// count reuses a recent count, unless that disagrees about whether any message is late.
func (s *ScheduleSampler) count(ctx context.Context, t *Table, consumer string, isLate bool) (scheduleCount, error) {
	s.mu.Lock()
	maps.DeleteFunc(s.counts, func(_ string, c scheduleCount) bool { return time.Now().After(c.expires) })
	c, isKnown := s.counts[consumer]
	s.mu.Unlock()
	if isKnown && isLate == (c.late > 0) {
		return c, nil
	}
	query := "SELECT COUNT(*), COUNT(CASE WHEN due_at <= " + t.db.Dialect.FromNow(-LateAfter) + " THEN 1 END)" +
		" FROM {scheduled_messages} WHERE consumer_name = ?"
	err := t.read(ctx, func(rows *sql.Rows) error { return rows.Scan(&c.messages, &c.late) }, query, consumer)
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.counts, consumer)
	if err == nil && c.messages > largeSchedule {
		if s.counts == nil {
			s.counts = map[string]scheduleCount{}
		}
		c.expires = time.Now().Add(min(time.Duration(c.messages)*reusePerRow, maxCountAge))
		s.counts[consumer] = c
	}
	return c, err
}
