package scheduler

import "time"

// Stats describes a finished batch, for sizing the next ones.
type Stats struct {
	// Messages is the number of messages that were completed.
	Messages int

	// Gathering is how long the messages took through the Router's middlewares, and Handling how long in handlers.
	Gathering, Handling time.Duration

	// Contended says that sharing a transaction did harm: the batch met another transaction's locks, or middlewares
	// delayed it.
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

	// Each message that a group completes earns one credit. A contended group costs contentionCost, which is about how
	// many messages could have run alone during its lock timeout. If one message of a large group must run alone, several
	// groups fail before it is found, and maxCredits is enough to pay for them.
	contentionCost = 64
	maxCredits     = 8 * contentionCost

	// When the credits are used up, minCooldown messages run alone. The cooldown grows while that recurs.
	minCooldown    = 32
	maxCooldown    = 64_000
	cooldownGrowth = 4
)

// batchSizer adapts the batch size to the speed of the handler, and to how often batches fail.
type batchSizer struct {
	maxBatch int
	setBased bool
	pace     time.Duration // Moving average of the time per message.

	// ceiling caps the batch size, and is 0 until a batch fails or is contended. It then drops to the number of messages that
	// this batch completed, and doubles with each full batch that succeeds. So wasted work is proportional to useful work.
	ceiling int

	// The ceiling alone would keep trying pairs under constant contention, and each would wait for a lock timeout or run
	// its handler twice. So groups pause for a cooldown when they have not earned what their contention costs.
	credits      int
	cooldown     int
	lastCooldown int // The length of the last cooldown. It is reset when credits reach maxCredits.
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

func (b *batchSizer) started(origin Origin) {
	if b.cooldown > 0 {
		b.cooldown--
	} else if !origin.isHeld() {
		b.pace -= b.pace / 16 // Without decay, one slow batch would keep the size at 1 for ever.
	}
}

func (b *batchSizer) record(stats Stats) {
	b.setBased = b.setBased || stats.SetBased
	if stats.Failed || stats.Contended {
		// Keep at least 2, because a batch of one message reports no stats and so could never raise the ceiling again.
		b.ceiling = max(2, stats.Messages)
	} else if b.ceiling > 0 {
		b.ceiling = max(b.ceiling, 2*stats.Messages)
	}
	if stats.Messages > 0 {
		// Take the longer of the two times and not their sum, since gathering holds no locks. Ignore the time of a
		// set-based handler, which gets no faster with smaller batches.
		took := stats.Gathering
		if !b.setBased {
			took = max(took, stats.Handling)
		}
		pace := max(1, took/time.Duration(stats.Messages))
		if b.pace > 0 {
			pace = (3*b.pace + pace) / 4
		}
		b.pace = pace
	}
	if b.cooldown == 0 {
		b.updateCredits(stats)
	} else if stats.Contended {
		// This batch was already running when the cooldown began. Each such batch extends the cooldown, so contention among
		// many shards gives a longer one.
		b.cooldown, b.lastCooldown = b.cooldown+contentionCost, b.lastCooldown+contentionCost
	}
}

func (b *batchSizer) updateCredits(stats Stats) {
	b.credits = min(maxCredits, b.credits+stats.Messages)
	if stats.Contended {
		b.credits -= contentionCost
	}
	switch {
	case b.credits == maxCredits:
		b.lastCooldown = 0
	case b.credits < 0:
		b.lastCooldown = min(maxCooldown, max(minCooldown, cooldownGrowth*b.lastCooldown))
		b.credits, b.cooldown = 0, b.lastCooldown
	}
}
