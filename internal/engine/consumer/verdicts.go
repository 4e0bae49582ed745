package consumer

import (
	"slices"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
)

// A middleware gives a verdict when it keeps a message from the handler, with or without an error. A verdict is early if an
// earlier event of the message's key was still unfinished. An early verdict does not count, because the middleware may have
// read state that the earlier event then changes. The message passes the middlewares again in its turn.

// lastOfKey has the newest unfinished delivery of each partition key. It belongs to the event loop, and is nil unless
// messages are identified ahead of their turn.
type lastOfKey map[sourceKey]*delivery

type sourceKey struct {
	source *source
	key    string
}

func (m lastOfKey) add(d *delivery) {
	if m != nil {
		own := sourceKey{d.source, d.task.PartitionKey}
		d.waitsFor = [2]*delivery{m[own], m[sourceKey{source: d.source}]}
		m[own] = d
	}
}

func (m lastOfKey) remove(d *delivery) {
	d.finished, d.waitsFor = true, [2]*delivery{}
	if own := (sourceKey{d.source, d.task.PartitionKey}); m[own] == d {
		delete(m, own)
	}
}

// noteOvertaking records whether d goes through the middlewares while earlier messages may be unfinished. The event
// loop calls it before d's Identify batch starts.
func (d *delivery) noteOvertaking() {
	d.overtakesKey = slices.ContainsFunc(d.waitsFor[:], func(earlier *delivery) bool { return earlier != nil && !earlier.finished })
	d.overtakesShard = d.source.Len() > 1
}

// markEarlyVerdicts marks each pass that a middleware has kept from the handler while an earlier event may have been
// unfinished. It is called once the deliveries have been sent through the middlewares together.
func (w *worker) markEarlyVerdicts(deliveries []*delivery) {
	for i, d := range deliveries {
		p := d.pass
		// The first of several deliveries needs its entities too, because the later ones are compared with it.
		if p.job() != nil || len(deliveries) == 1 && !d.overtakesShard {
			continue
		}
		p.entities = w.executor.EntitiesBeforeMiddlewares(w.watchdog.ctx, &d.input)
		// An entity that is not the partition key can have earlier events under other keys.
		keyIsEntity := slices.Contains(p.entities, d.task.PartitionKey) &&
			!slices.ContainsFunc(p.entities, func(entity string) bool { return entity != "" && entity != d.task.PartitionKey })
		p.early = p.early || d.overtakesKey || d.overtakesShard && !keyIsEntity ||
			slices.ContainsFunc(deliveries[:i], func(earlier *delivery) bool {
				return d.dependsOn(earlier) && (earlier.pass.early || !w.isFiltered(earlier))
			})
	}
}

// dependsOn reports whether the effect of an earlier delivery may change whether the middlewares let d through. Both
// deliveries must have a pass.
func (d *delivery) dependsOn(earlier *delivery) bool {
	theirs := earlier.pass.entities
	if job := earlier.pass.job(); job != nil {
		theirs = job.Entities()
	}
	entitiesDiffer := false
	for i, entity := range d.pass.entities {
		if entity == "" || i >= len(theirs) || theirs[i] == "" {
			continue
		}
		if entity == theirs[i] {
			return true
		}
		entitiesDiffer = true
	}
	if d.task.PartitionKey != "" && earlier.task.PartitionKey != "" {
		return d.task.PartitionKey == earlier.task.PartitionKey
	}
	return d.source == earlier.source && !entitiesDiffer
}

// repeatPass sends the i-th pending delivery through the middlewares again, now that its earlier events are done. It
// reports whether the delivery still counts among the gathered ones, so that the batch can go on with it.
func (w *worker) repeatPass(i int) bool {
	d := w.pending[i]
	if w.isRevoked(d) || w.watchdog.ctx.Err() != nil {
		return false
	}
	entities := d.pass.entities
	d.endPass()
	if !w.dispatch(d, nil) {
		w.gathered = i
		return false
	}
	d.pass.entities = entities
	if !d.pass.await(w.watchdog.abandoned, time.After(maxGatherTime)) {
		w.yieldPlaces(i, w.gathered)
	}
	return i < w.gathered
}

// isFiltered reports whether a middleware has dealt with a message from the broker instead of the handler.
func (w *worker) isFiltered(d *delivery) bool { return d.input.Held == nil && d.isFiltered() }

// isFiltered reports whether a middleware has acked the message without calling the handler. It is false if an earlier
// pass has reached the handler, because a middleware that remembers messages would take the retry for a duplicate.
func (d *delivery) isFiltered() bool { return d.pass.isFiltered() && d.input.NeverPassed() }

// bypassFailure returns the failure to record for a message that the middlewares have kept from the handler.
func (d *delivery) bypassFailure() *executor.Failure {
	switch err := d.pass.state().err; {
	case err != nil:
		return executor.MiddlewareFailure(err)
	case d.pass.isAcked():
		return executor.FilteredFailure()
	}
	return executor.MiddlewareFailure(executor.ErrBypassed)
}

// A pass that has reached the handler before its turn is parked there, so that the middlewares see the message once.
// A parked pass may hold a middleware's semaphore, and uses up its deadline. So it is dismissed after minParkTime if it
// has a deadline or other passes are slow to come through, and after maxParkTime in any case.
const (
	minParkTime = 50 * time.Millisecond
	maxParkTime = 2 * time.Second

	// For congestionMemory after a pass was slow to come through the middlewares, parked passes get only minParkTime.
	congestionMemory = 10 * time.Second
)

// parkedPass is an entry of loop.parked, which is ordered by checkAt.
type parkedPass struct {
	delivery *delivery
	since    time.Time // The entry is obsolete unless this is the delivery's parkedAt.
	checkAt  time.Time
}

func (l *loop) park(now time.Time, d *delivery) {
	if d.pass != nil {
		d.parkedAt = now
		l.parked = append(l.parked, parkedPass{delivery: d, since: now, checkAt: now.Add(minParkTime)})
	}
}

func (l *loop) dismissParked(now time.Time) {
	for len(l.parked) > 0 {
		entry, d := l.parked[0], l.parked[0].delivery
		if now.Before(entry.checkAt) {
			l.wake(now, entry.checkAt)
			return
		}
		l.parked[0], l.parked = parkedPass{}, l.parked[1:]
		switch {
		case !d.parkedAt.Equal(entry.since) || d.pass == nil:
		case now.Sub(entry.since) < maxParkTime && d.pass.canWait() && !l.consumer.isCongested(now):
			entry.checkAt = now.Add(minParkTime)
			l.parked = append(l.parked, entry)
		default:
			d.pass.dismiss()
		}
	}
}

// canWait reports whether the pass is at the handler, and has no deadline.
func (p *pass) canWait() bool {
	job := p.job()
	return job != nil && !job.HasDeadline()
}

// watchCongestion marks the middlewares as congested unless stop is called within minParkTime.
func (c *consumer) watchCongestion() (stop func() bool) {
	if scheduling := &c.config.Scheduling; scheduling.MaxBatch <= 1 && scheduling.Concurrency <= 1 {
		return func() bool { return false } // Messages run one at a time, so no pass is ever parked.
	}
	return time.AfterFunc(minParkTime, func() { c.congestedAt.Store(new(time.Now())) }).Stop
}

func (c *consumer) isCongested(now time.Time) bool {
	at := c.congestedAt.Load()
	return at != nil && now.Sub(*at) < congestionMemory
}
