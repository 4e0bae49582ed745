package consumer

import (
	"cmp"
	"slices"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

// A subscriber decorator may ack a message at once, and pass on a copy. The broker never redelivers that message, so a
// nack of the copy would lose it. Such a copy is kept: it belongs to none of the subscriber's shards, and it still runs
// during a shutdown, until its context or the subscription ends after [DrainTimeout].
//
// A copy whose original is unknown is kept from its arrival, if [prefetch.Receipt] says that it may be acked. A copy
// whose original is known waits in its shard like any message. If the scheduler gives it up after its original has been
// acked, it is an orphan, and is kept from then on.
//
// Two kinds of correct decorator look the same, so a shutdown also goes on handling their messages. One gives each copy
// a new UUID and the context of Subscribe. The other drops some messages of a prefetching subscriber, and merges the rest
// with those of another kind of subscriber.

// isOrphan reports whether a message that the scheduler has given up must run instead of being nacked.
func (l *loop) isOrphan(d *delivery) bool {
	return d.replacement != nil && async.IsClosed(d.replacement.Acked) && d.replacement.Context.Err() == nil && !l.hasEnded
}

// keepOrphans moves orphans to the stand-in shard. To stay in order, they wait until their source has no running message.
func (l *loop) keepOrphans() {
	for source, orphans := range l.orphans {
		if source.Len() > 0 {
			continue
		}
		delete(l.orphans, source)
		slices.SortFunc(orphans, func(a, b *delivery) int { return cmp.Compare(a.arrival, b.arrival) })
		for _, orphan := range orphans {
			if !l.isOrphan(orphan) {
				acknowledge(orphan, false)
				continue
			}
			d := newDelivery(orphan.replacement.Context, orphan.input)
			d.isKept, d.replacement, d.arrival = true, orphan.replacement, orphan.arrival
			d.shard = l.standInFor(d)
			l.addToShard(d)
		}
	}
}

// closing returns the channel that keeps a message from starting at a shutdown. It is nil for a kept message that runs
// alone. A batch of several could deadlock: a closing Router starts no message until its running ones have returned,
// and those that wait at the handler would wait for the rest of their batch.
func (w *worker) closing(d *delivery) <-chan struct{} {
	if d.isKept && len(w.report.batch.Tasks) == 1 {
		return nil
	}
	return w.consumer.closing
}
