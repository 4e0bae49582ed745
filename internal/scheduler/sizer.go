package scheduler

import "time"

// Stats describes a finished batch, for sizing the next ones.
type Stats struct {
	// Messages is the number of messages that were completed.
	Messages int

	// Gathering is how long the messages took through the Router's middlewares, and Handling how long in handlers.
	Gathering, Handling time.Duration

	// Contended says that sharing did harm: the batch met another transaction's locks, or middlewares delayed it.
	Contended bool

	// Failed says that the batch has ended with the failure of a message.
	Failed bool

	// SetBased says that the handler takes a whole batch in one call.
	SetBased bool
}

const (
	// targetBatchTime is how long the handlers of a batch should take, and so how long it holds its locks.
	targetBatchTime = 50 * time.Millisecond

	firstBatchSize = 8

	// After contention, this many messages run alone. The cooldown doubles while contention keeps coming back.
	minCooldown = 1000
	maxCooldown = 64 * minCooldown
)

// batchSizer adapts the batch size to the speed of the handler.
type batchSizer struct {
	maxBatch int
	setBased bool
	pace     time.Duration // Moving average of the time per message.

	// ceiling is what the last failed batch had completed, and doubles with each that succeeds. So the work that
	// failures waste is proportional to the work that is done. It is 0 until a batch fails.
	ceiling int

	cooldown        int
	nextCooldown    int
	sinceContention int // Messages in batches.
}

func (b *batchSizer) size() int {
	if b.ceiling > 0 {
		return min(b.ceiling, b.sizeByTime())
	}
	return b.sizeByTime()
}

func (b *batchSizer) sizeByTime() int {
	switch {
	case b.cooldown > 0:
		return 1
	case b.pace > 0:
		return max(1, min(b.maxBatch, int(targetBatchTime/b.pace)))
	case b.setBased:
		return b.maxBatch
	default:
		return min(b.maxBatch, firstBatchSize)
	}
}

func (b *batchSizer) started() {
	if b.cooldown > 0 {
		b.cooldown--
		return
	}
	b.pace -= b.pace / 16 // Without decay, one slow batch would keep the size at 1 for ever.
}

func (b *batchSizer) record(stats Stats) {
	b.setBased = b.setBased || stats.SetBased
	if stats.Failed {
		b.ceiling = max(2, stats.Messages) // A single message reports no stats, and so could not raise it again.
	} else if b.ceiling > 0 {
		b.ceiling = max(b.ceiling, 2*stats.Messages)
	}
	if stats.Messages > 0 {
		// Not the sum, since gathering holds no locks. A set-based handler gets no faster with smaller batches.
		took := stats.Gathering
		if !b.setBased {
			took = max(took, stats.Handling)
		}
		pace := max(1, took/time.Duration(stats.Messages))
		if b.pace > 0 {
			pace = (3*b.pace + pace) / 4
		}
		b.pace = pace
		b.sinceContention += stats.Messages
	}
	if stats.Contended && b.cooldown == 0 {
		if b.nextCooldown == 0 || b.sinceContention > 8*b.nextCooldown {
			b.nextCooldown = minCooldown
		}
		b.cooldown = b.nextCooldown
		b.nextCooldown = min(2*b.nextCooldown, maxCooldown)
		b.sinceContention = 0
	}
}
