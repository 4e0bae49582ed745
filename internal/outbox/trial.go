package outbox

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/membership"
)

// trialInterval is how often an instance that is not the relay tries outputs that are stuck.
const trialInterval = 10 * time.Second

// reportStuck offers what the relay fails to publish to the other instances.
func (r *relay) reportStuck() {
	now := time.Now()
	if now.Before(r.nextReport) {
		return
	}
	r.nextReport = now.Add(time.Second)
	stuck := r.failures.stuck(now)
	if !r.isActive() {
		stuck = nil
	}
	r.role.SetStuck(stuck)
}

// standBy tries to publish what the relay cannot. A trial is a job with one output. It leaves the row alone if it fails.
func (r *relay) standBy(ctx context.Context) {
	numbers, unreported := r.role.StuckElsewhere()
	isIdle := len(numbers) == 0 && !unreported && !r.role.IsPending(membership.ReadingOutputs)
	if isIdle || time.Now().Before(r.nextTrial) {
		return
	}
	r.nextTrial = time.Now().Add(trialInterval)
	stuck, err := r.readStuck(ctx, numbers, unreported)
	if err != nil {
		return // The next trial reads again.
	}
	r.role.Succeed(membership.ReadingOutputs)
	rand.Shuffle(len(stuck), func(i, j int) { stuck[i], stuck[j] = stuck[j], stuck[i] })
	started := 0
	for _, h := range stuck {
		if _, isRunning := r.trials[h.topic]; !isRunning && started < maxStuck {
			r.trials[h.topic] = time.Now()
			started++
			r.start(ctx, assignment{topic: h.topic, lanes: []lane{{head: h}}, trial: true})
		}
	}
}

func (r *relay) readStuck(ctx context.Context, numbers []int64, unreported bool) ([]header, error) {
	table, consumer := r.outbox.table, r.outbox.consumer
	if unreported && len(numbers) == 0 {
		return table.readRefused(ctx, consumer, membership.Patience, smallBacklog)
	}
	return table.readNumbers(ctx, consumer, append([]int64{}, numbers...))
}

// finishTrial takes over after a prompt success. A slow one shows only that the broker is slow for everybody.
func (r *relay) finishTrial(o outcome) {
	took := time.Since(r.trials[o.assignment.topic])
	delete(r.trials, o.assignment.topic)
	if o.published > 0 && !o.collided && took < membership.Patience {
		r.role.TakeOver()
		r.outbox.log.info("This instance takes over the outbox: it has published an output that another one could not")
	}
}

// withOwnBackoff makes an output due whose backoff is owed to the instance that this one has taken over from.
func (r *relay) withOwnBackoff(h header) header {
	if h.due() || h.reserved() {
		return h
	}
	if (r.role.HasTakenOver() || r.inLastPass.Load()) && !r.failures.has(h) {
		h.wait = 0
	}
	return h
}
