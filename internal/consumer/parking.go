package consumer

import "time"

// A pass that has reached the handler before its turn is parked there, so that the middlewares see the message once.
// A parked pass may hold a middleware's semaphore, and uses up its deadline. So it is dismissed after minParkTime if it
// has a deadline or other passes are slow to come through, and after maxParkTime in any case.
const (
	minParkTime = 50 * time.Millisecond
	maxParkTime = 2 * time.Second

	// congestionMemory is for how long one slow pass cuts parking short.
	congestionMemory = 10 * time.Second
)

// parkedPass is an entry of the event loop's list, which is ordered by checkAt.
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

// watchCongestion notes if the middlewares take longer than minParkTime from now until stop is called.
func (c *consumer) watchCongestion() (stop func() bool) {
	if scheduling := &c.config.Scheduling; scheduling.MaxBatch <= 1 && scheduling.Concurrency <= 1 {
		return func() bool { return false } // Nothing is ever parked.
	}
	return time.AfterFunc(minParkTime, func() {
		now := time.Now()
		c.congestedAt.Store(&now)
	}).Stop
}

func (c *consumer) isCongested(now time.Time) bool {
	at := c.congestedAt.Load()
	return at != nil && now.Sub(*at) < congestionMemory
}
