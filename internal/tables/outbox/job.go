package outbox

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
)

const (
	jobBytes = 1 << 20     // A job loads at most this much, or one output.
	jobTime  = time.Second // A job starts no publish after this long, so that what it has published gets deleted.

	// A job with few streams reads several outputs of each, or a busy entity would cost four statements per output.
	maxDeepStreams = 32
	streamDepth    = 64

	// After maxJobRefusals consecutive refusals a job ends, and the topic's circuit breaker decides whether to go on.
	maxJobRefusals = 3
)

const (
	// hangTimeout is how long a publish may take before the instance yields the leadership. It exceeds the default
	// PublishTimeout of 30 s, for which a publisher can wait in a broker's outage.
	hangTimeout = 32 * time.Second

	// hangLogDelay is how much later the log blames the publisher. After its timeout, a Kafka publisher can take that
	// long to abort its transaction, and an outage must be logged only as a refusal.
	hangLogDelay = 10 * time.Second
)

// job publishes the next outputs of some streams to one topic. Only jobs enforce the order of outputs: a job reads each
// stream from its oldest row, and publishes an output only after the broker has accepted the one before.
type job struct {
	outbox  *Outbox
	relay   *relay
	outcome outcome

	contents  map[rowID]content
	deadline  time.Time
	published []rowID
	refusals  int   // Consecutive refused publishes.
	recordErr error // A refusal could not be recorded.
}

func newJob(r *relay, a assignment) *job {
	j := &job{outbox: r.outbox, relay: r}
	j.outcome = outcome{assignment: a, heads: make(map[streamKey]header, len(a.streams)), refused: map[streamKey]bool{}}
	for _, s := range a.streams {
		j.outcome.heads[s.head.stream()] = s.head
	}
	return j
}

func (j *job) run(ctx context.Context) {
	err := errors.New("the publisher called runtime.Goexit")
	defer func() {
		if err != nil && ctx.Err() == nil {
			j.outbox.log.error("Can't relay stored outputs", err)
			async.Pause(ctx, errorPause)
		}
		select {
		case j.relay.outcomes <- j.outcome:
		case <-j.relay.stopped:
		}
	}()
	err = j.work(ctx)
}

func (j *job) work(ctx context.Context) error {
	if err := j.readHeads(ctx); err != nil {
		return err
	}
	rounds, err := j.plan(ctx)
	if err != nil || len(rounds) == 0 {
		return err
	}
	var numbers []int64
	for _, h := range slices.Concat(rounds...) {
		numbers = append(numbers, h.number)
	}
	j.contents, err = j.outbox.table.readContents(ctx, numbers)
	if err != nil {
		return err
	}
	j.deadline = time.Now().Add(jobTime)
	for _, round := range rounds {
		j.publishRound(ctx, round)
	}
	j.outcome.published = len(j.published)
	j.deletePublished(ctx)
	return errors.Join(j.recordErr, j.readHeads(ctx))
}

func (j *job) readHeads(ctx context.Context) error {
	heads, err := j.outbox.table.readHeads(ctx, j.outbox.consumer, slices.Collect(maps.Keys(j.outcome.heads)))
	if err != nil {
		return err
	}
	clear(j.outcome.heads)
	for _, h := range heads {
		j.outcome.heads[h.stream()] = j.relay.withOwnBackoff(h)
	}
	return nil
}

// plan returns the outputs to publish. Round n has the nth output of each stream.
func (j *job) plan(ctx context.Context) ([][]header, error) {
	a := j.outcome.assignment
	var rounds [][]header
	var size int64
	for _, s := range a.streams {
		head, exists := j.outcome.heads[s.head.stream()]
		if !exists || !j.canPublish(head) {
			continue
		}
		outputs := []header{head}
		if s.long && head.attempts == 0 && len(a.streams) <= maxDeepStreams {
			var err error
			outputs, err = j.outbox.table.readEntity(ctx, j.outbox.consumer, head.entity, streamDepth)
			if err != nil {
				return nil, err
			}
		}
		for n, h := range outputs {
			if !j.canPublish(h) {
				break
			}
			size += h.size
			if size > jobBytes && len(rounds) > 0 {
				j.outcome.tooLarge = true
				return rounds, nil
			}
			if n == len(rounds) {
				rounds = append(rounds, nil)
			}
			rounds[n] = append(rounds[n], h)
		}
	}
	return rounds, nil
}

func (j *job) canPublish(h header) bool {
	a := j.outcome.assignment
	isDue := h.due()
	if a.trial {
		// A trial ignores the backoff. The leader retries as soon as a backoff ends, so a trial would never find the
		// output due.
		isDue = h.id() == a.streams[0].head.id() && !h.reserved()
	}
	return isDue && h.topic == a.topic && !j.outbox.tracker.isUnsettled(h.id())
}

// publishRound publishes outputs of different streams: new ones together, and those that were refused before one by one.
func (j *job) publishRound(ctx context.Context, round []header) {
	var batch, singles []header
	for _, h := range round {
		_, blocked := j.outcome.refused[h.stream()]
		_, exists := j.contents[h.id()]
		switch {
		case blocked || !exists:
		case h.attempts > 0:
			singles = append(singles, h)
		default:
			batch = append(batch, h)
		}
	}
	if len(batch) > 1 && j.mayContinue(ctx) {
		refusal := j.publish(ctx, batch)
		j.outcome.tooLarge = j.outcome.tooLarge || refusal != nil
		_, batch = splitAccepted(batch, refusal)
	}
	for _, h := range append(batch, singles...) {
		if !j.mayContinue(ctx) {
			return
		}
		if refusal := j.publish(ctx, []header{h}); refusal != nil && ctx.Err() == nil {
			j.refuse(ctx, h, refusal)
		}
	}
}

// splitAccepted sorts the outputs of a call by whether the broker is known to have them.
func splitAccepted(outputs []header, refusal *refusalError) (accepted, remaining []header) {
	for i, h := range outputs {
		if refusal == nil || refusal.hasAccepted(i) {
			accepted = append(accepted, h)
		} else {
			remaining = append(remaining, h)
		}
	}
	return accepted, remaining
}

// mayContinue reports whether the job may start a publish. Once false it stays false, or a later round would overtake
// the outputs that were skipped.
func (j *job) mayContinue(ctx context.Context) bool {
	mayPublish := j.outcome.assignment.trial || j.relay.isActive()
	if ctx.Err() != nil || !mayPublish || j.refusals >= maxJobRefusals {
		j.deadline = time.Time{}
	}
	return time.Now().Before(j.deadline)
}

// publish makes one call of the publisher. It decodes the messages anew, because a failed call may have changed them.
func (j *job) publish(ctx context.Context, outputs []header) *refusalError {
	messages := make([]*message.Message, len(outputs))
	for i, h := range outputs {
		msg, err := j.contents[h.id()].decode()
		if err == nil {
			err = j.outbox.restoreContext(ctx, msg)
		}
		if err != nil {
			refusal := newRefusal(err)
			refusal.invalid = true
			return refusal
		}
		if delayed := j.outbox.notDue(h.topic, msg); delayed != nil && !hasLeftSchedule(h, msg) {
			return j.postpone(ctx, outputs, delayed)
		}
		messages[i] = msg
	}
	defer j.watch(outputs[0])()
	failures, started := &j.relay.failures, time.Now()
	failures.begin(outputs[0], j.waitingSince(outputs[0]))
	refusal := j.outbox.publish(j.outcome.assignment.topic, messages)
	failures.end(outputs[0], refusal)
	if delayed := refusal.notDue(); delayed != nil {
		return j.postpone(ctx, outputs, delayed)
	}
	if refusal == nil && len(outputs) > j.outcome.largestCall.outputs {
		j.outcome.largestCall = call{outputs: len(outputs), took: time.Since(started)}
	}
	accepted, _ := splitAccepted(outputs, refusal)
	for _, h := range accepted {
		failures.end(h, nil)
		j.published, j.refusals = append(j.published, h.id()), 0
	}
	return refusal
}

// waitingSince returns the time from which an output's wait counts towards being stuck. That is normally now. If the
// topic's publishes are slow, it is when the output was stored, so that a relay that falls behind offers its outputs to
// other instances even though every publish succeeds.
func (j *job) waitingSince(h header) time.Time {
	if j.outcome.assignment.slow {
		return time.Now().Add(time.UnixMicro(h.stamp).Sub(j.outbox.table.now()))
	}
	return time.Now()
}

func (c content) decode() (*message.Message, error) {
	return envelope.DecodeMessage(c.uuid, c.metadata, bytes.Clone(c.payload))
}

// watch yields the leadership while a publish hangs, because another instance's connection may work.
func (j *job) watch(h header) (stop func()) {
	var resume func()
	var logging *time.Timer
	done := j.relay.member.IfSlow(hangTimeout, func() error {
		cause, uuid := errors.New("its publisher does not return"), j.contents[h.id()].uuid
		logging = time.AfterFunc(hangLogDelay, func() { j.outbox.log.outputError("Stored output waits", cause, h, uuid) })
		resume = j.relay.member.Yield()
		return fmt.Errorf("output %d for topic %s: %w", h.number, h.topic, cause)
	})
	return func() {
		if done() {
			logging.Stop()
			resume()
		}
	}
}

func (j *job) refuse(ctx context.Context, h header, refusal *refusalError) {
	j.refusals++
	j.relay.failures.end(h, refusal)
	j.outcome.refused[h.stream()] = refusal.invalid
	if j.outcome.assignment.trial {
		return
	}
	j.outbox.log.outputError(logRefused, refusal, h, j.contents[h.id()].uuid)

	strikes := h.attempts
	if !refusal.invalid {
		streams := j.outcome.assignment.streams
		at := slices.IndexFunc(streams, func(s stream) bool { return s.head.stream() == h.stream() })
		strikes = min(strikes, streams[at].strikes)
	}
	if err := j.outbox.table.recordRefusal(ctx, h.id(), refusal.text, backoff(h.attempts, strikes)); err != nil {
		j.recordErr = err
	}
}

// deletePublished deletes the rows of the published outputs, and retries until shutdown. The job keeps its streams
// meanwhile. Otherwise, while the database is read-only, the relay would publish the same outputs at every poll.
func (j *job) deletePublished(ctx context.Context) {
	for pause := minPoll; ; pause = min(2*pause, errorPause) {
		deleted, err := j.outbox.table.delete(ctx, j.published)
		if err == nil {
			j.outcome.collided = deleted < int64(len(j.published))
			return
		}
		j.outbox.log.error(logNotDeleted, err)
		if !async.Pause(ctx, pause) {
			return
		}
	}
}
