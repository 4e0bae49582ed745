package kafkashard

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// parallelQueue delivers several records of a partition at once to a reader that does not keep order itself. Each
// record in flight has a [prefetch.Queue] of its own, which times it and redelivers it after a nack.
type parallelQueue struct {
	limit    int
	newQueue func(acked func(*record)) *prefetch.Queue[*record]
	acked    func(*record) // is called in offset order

	mu    sync.Mutex // guards added
	added []*record
	more  chan struct{}
}

func newParallelQueue(
	limit int, newQueue func(acked func(*record)) *prefetch.Queue[*record], acked func(*record),
) *parallelQueue {
	return &parallelQueue{limit: limit, newQueue: newQueue, acked: acked, more: make(chan struct{}, 1)}
}

// Add never blocks.
func (q *parallelQueue) Add(records ...*record) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.added = append(q.added, records...)
	select {
	case q.more <- struct{}{}:
	default:
	}
}

// Run returns when release is closed and the records in flight are settled, or when ctx ends.
func (q *parallelQueue) Run(ctx context.Context, release <-chan struct{}) {
	type result struct {
		turn  *turn
		acked bool
	}
	results := make(chan result)
	order := keyOrder{last: map[string]*turn{}}
	inFlight := 0
	conclude := func(r result) {
		inFlight--
		if r.acked {
			order.finish(r.turn, q.acked)
		}
	}
	for ctx.Err() == nil && !async.IsClosed(release) {
		for ; inFlight < q.limit && len(order.ready) > 0; inFlight++ {
			next := order.takeReady()
			go func() { results <- result{turn: next, acked: q.deliver(ctx, release, next.record)} }()
		}
		select {
		case <-q.more:
			order.add(q.takeAdded())
		case r := <-results:
			conclude(r)
		case <-release:
		case <-ctx.Done():
		}
	}
	for inFlight > 0 {
		conclude(<-results)
	}
}

func (q *parallelQueue) takeAdded() []*record {
	q.mu.Lock()
	defer q.mu.Unlock()
	added := q.added
	q.added = nil
	return added
}

// deliver returns true when the record is acknowledged, and false if the partition is given up before.
func (q *parallelQueue) deliver(ctx context.Context, release <-chan struct{}, r *record) (acked bool) {
	queue := q.newQueue(func(*record) { acked = true })
	queue.Add(r)
	queue.End()
	queue.Run(ctx, release)
	return acked
}

// turn is a record in a [keyOrder], with the number of records that it waits for and those that wait for it.
type turn struct {
	record       *record
	keys         []string
	predecessors int
	successors   []*turn
	done         bool
}

// keyOrder says which records may be delivered. A record waits for the previous record of each of its keys. A record
// without a key waits for all earlier records, and all later ones wait for it.
type keyOrder struct {
	waiting  []*turn          // not admitted yet: the first has no key, or follows a record that has none
	admitted []*turn          // in offset order, from the oldest unfinished record on
	last     map[string]*turn // the newest unfinished record of each key
	ready    []*turn          // admitted and without unfinished predecessors, in offset order
}

func (o *keyOrder) add(records []*record) {
	for _, r := range records {
		keys := []string{prefetch.OrderKey(r.raw.Key), r.decoded.Metadata[ordering.PartitionKeyMetadata]}
		keys = slices.DeleteFunc(slices.Compact(keys), func(key string) bool { return key == "" })
		o.waiting = append(o.waiting, &turn{record: r, keys: keys})
	}
	o.admit()
}

func (o *keyOrder) admit() {
	for len(o.waiting) > 0 {
		next := o.waiting[0]
		if len(o.admitted) > 0 && (len(next.keys) == 0 || len(o.admitted[0].keys) == 0) {
			return
		}
		o.waiting, o.admitted = dropFirst(o.waiting), append(o.admitted, next)
		for _, key := range next.keys {
			if previous := o.last[key]; previous != nil {
				previous.successors = append(previous.successors, next)
				next.predecessors++
			}
			o.last[key] = next
		}
		if next.predecessors == 0 {
			o.ready = append(o.ready, next)
		}
	}
}

// takeReady returns the oldest record that may be delivered, so that the committed offset keeps moving.
func (o *keyOrder) takeReady() *turn {
	next := o.ready[0]
	o.ready = dropFirst(o.ready)
	return next
}

// finish unblocks the successors of a record, and calls passed for each record that has no unfinished one before it.
func (o *keyOrder) finish(t *turn, passed func(*record)) {
	t.done = true
	for _, key := range t.keys {
		if o.last[key] == t {
			delete(o.last, key)
		}
	}
	for _, next := range t.successors {
		next.predecessors--
		if next.predecessors == 0 {
			at, _ := slices.BinarySearchFunc(o.ready, next.record.offset, func(other *turn, offset int64) int {
				return cmp.Compare(other.record.offset, offset)
			})
			o.ready = slices.Insert(o.ready, at, next)
		}
	}
	for len(o.admitted) > 0 && o.admitted[0].done {
		passed(o.admitted[0].record)
		o.admitted = dropFirst(o.admitted)
	}
	o.admit()
}

// dropFirst removes the first element without keeping it reachable.
func dropFirst(turns []*turn) []*turn {
	turns[0] = nil
	return turns[1:]
}
