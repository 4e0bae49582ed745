package broker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// poisonOpener connects to a poison queue, and fails if there is none.
type poisonOpener func(context.Context) (poisonStore, error)

// poisonStore is a poison queue on one kind of broker, for the time of one call.
type poisonStore interface {
	shards() int

	// scan shows a shard's dead letters to visit, until that returns an error, which scan returns. A shard's first scan
	// has only those that were there when the store was opened.
	scan(ctx context.Context, shard int, visit func(storedLetter) error) error

	// owns reports whether a reader belongs to the service whose poison queue this is.
	owns(reader Target) bool

	// check returns why nothing may be published to the target.
	check(ctx context.Context, target Target, allGroups bool) error

	// publish returns nil once the broker has stored the message.
	publish(target Target, msg *message.Message) error

	close()
}

// storedLetter is a dead letter while it is being scanned. The store sets ID, Message and Err.
type storedLetter struct {
	DeadLetter

	// rank sorts a shard's dead letters in the order in which they failed.
	rank string

	// reserve fails if remove is bound to fail. A message that is published but not removed would be requeued twice.
	reserve func() error
	remove  func() error
}

// poisonRun is one call of a [PoisonQueue]. It reads the queue at least twice: survey notes the ranks of the selected
// dead letters, and visit returns to those. So a confirmation covers exactly what is done, and no payload is kept in memory.
type poisonRun struct {
	*PoisonQueue
	store   poisonStore
	selects func(DeadLetter) bool

	pending         []ranksByKey // for each shard
	found, finished int
}

// ranksByKey has the sorted ranks of the dead letters that are still to be visited, by partition key.
type ranksByKey map[string][]string

// take removes a dead letter if it is the oldest of its key, and reports whether it was.
func (r ranksByKey) take(key, rank string) bool {
	ranks := r[key]
	if len(ranks) == 0 || ranks[0] != rank {
		return false
	}
	if r[key] = ranks[1:]; len(ranks) == 1 {
		delete(r, key)
	}
	return true
}

func (q *PoisonQueue) run(ctx context.Context, selects func(DeadLetter) bool, do func(*poisonRun) error) error {
	store, err := q.open(ctx)
	if err != nil {
		return fmt.Errorf("broker: open poison topic %.255q: %w", q.topic, err)
	}
	defer store.close()
	if selects == nil {
		selects = func(DeadLetter) bool { return true }
	}
	return do(&poisonRun{PoisonQueue: q, store: store, selects: selects})
}

// scan is the store's, with complete dead letters.
func (r *poisonRun) scan(ctx context.Context, shard int, visit func(storedLetter) error) error {
	return r.store.scan(ctx, shard, func(letter storedLetter) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		letter.Key, letter.Origin = r.keyOf(letter.Message), originOf(letter.Message)
		err := visit(letter)
		r.options.Progress(r.found, r.finished)
		return err
	})
}

// survey finds the selected dead letters, and shows them to note in the order in which they are stored.
func (r *poisonRun) survey(ctx context.Context, note func(DeadLetter)) error {
	var undecodable, unmarked int
	for shard := range r.store.shards() {
		pending := ranksByKey{}
		err := r.scan(ctx, shard, func(letter storedLetter) error {
			r.found++
			if letter.Err != nil {
				undecodable++
			} else if letter.Origin.Topic == "" {
				unmarked++
			}
			if r.selects(letter.DeadLetter) {
				pending[letter.Key] = append(pending[letter.Key], letter.rank)
				note(letter.DeadLetter)
			}
			return nil
		})
		if err != nil {
			return err
		}
		for _, ranks := range pending {
			slices.Sort(ranks)
		}
		r.pending = append(r.pending, pending)
	}
	if undecodable > 0 {
		r.notice("%d of %d messages cannot be decoded, so a selection sees only their raw headers", undecodable, r.found)
	}
	if unmarked > 0 {
		r.notice("%d of %d messages lack the field %s: check that %q is the poison topic, and whether the service has "+
			"a marshaler of its own", unmarked, r.found, envelope.PoisonedTopic, r.topic)
	}
	return nil
}

var (
	errShardDone = errors.New("all selected dead letters of the shard are visited")
	errVanished  = errors.New("dead letters have expired, or another reader has taken them: try again")
)

// visit shows the surveyed dead letters to do, those of a key in order. One that is stored before an older one of its key
// waits for another scan.
func (r *poisonRun) visit(ctx context.Context, do func(storedLetter) error) error {
	for shard, pending := range r.pending {
		for len(pending) > 0 {
			before := r.finished
			err := r.scan(ctx, shard, func(letter storedLetter) error {
				if !r.selects(letter.DeadLetter) || !pending.take(letter.Key, letter.rank) {
					return nil
				}
				r.finished++
				if err := do(letter); err != nil || len(pending) > 0 {
					return err
				}
				return errShardDone
			})
			if err != nil && !errors.Is(err, errShardDone) {
				return err
			}
			if r.finished == before {
				return errVanished
			}
		}
	}
	return nil
}

// repairResults counts what a requeue or discard does.
type repairResults struct {
	options          RepairOptions
	removed, staying int
	firstReason      error
}

// carryOut has the plan confirmed, and then removes each surveyed dead letter for which release returns nil.
func (s *repairResults) carryOut(ctx context.Context, r *poisonRun, plan RepairPlan, release func(storedLetter) error) error {
	if s.options.Confirm != nil {
		if err := s.options.Confirm(plan); err != nil {
			return err
		}
	}
	err := r.visit(ctx, func(letter storedLetter) error {
		start := time.Now()
		err := release(letter)
		// A broker that does not respond would make every other dead letter wait for the timeout too.
		endsRun := err != nil && time.Since(start) >= r.timeout()
		if err == nil {
			err = letter.remove()
			endsRun = err != nil
		}
		s.add(letter.DeadLetter, err)
		if endsRun {
			return fmt.Errorf("broker: stopped at dead letter %q: %w", letter.ID, err)
		}
		return nil
	})
	if err == nil && s.staying > 0 {
		return fmt.Errorf("%w: %d of %d, the first because %w", ErrDeadLettersStay, s.staying, plan.Selected, s.firstReason)
	}
	return err
}

func (s *repairResults) add(letter DeadLetter, err error) {
	if err == nil {
		s.removed++
	} else if s.staying++; s.staying == 1 {
		s.firstReason = err
	}
	if s.options.Report != nil {
		s.options.Report(letter, err)
	}
}

// timeout limits each wait for the broker.
func (q *PoisonQueue) timeout() time.Duration {
	return cmp.Or(q.config.PublishTimeout, defaultPublishTimeout)
}

func (q *PoisonQueue) notice(format string, args ...any) {
	q.options.Notice(fmt.Sprintf(format, args...))
}

// keyOf returns what orders a message: its partition key, or else its entity or its Kafka record's key, which may be
// binary. It returns "" if there is none.
func (q *PoisonQueue) keyOf(msg *message.Message) string {
	recordKey, _ := kafkashard.RecordKey(msg) // It is empty after an error.
	for _, key := range []string{msg.Metadata[ordering.PartitionKeyMetadata], q.entityOf(msg), recordKey} {
		if key != "" && key != envelope.NoEntity {
			return key
		}
	}
	return ""
}

// entityOf returns the result of Config.Key, or "".
func (q *PoisonQueue) entityOf(msg *message.Message) string {
	if q.config.Key == nil {
		return ""
	}
	entity, err := withoutPanic(q.config.Key, msg)
	if err != nil {
		return ""
	}
	return entity
}

func originOf(msg *message.Message) Target {
	origin := envelope.OriginOf(msg.Metadata)
	return Target{Topic: msg.Metadata[envelope.PoisonedTopic], Group: origin.Group, Queue: origin.Queue}
}

// decode reads a dead letter with the service's unmarshaler. If that fails, it uses raw, which must accept anything.
func decode[T any](id string, stored T, unmarshal, raw func(T) (*message.Message, error)) DeadLetter {
	msg, err := withoutPanic(unmarshal, stored)
	if err == nil && msg != nil {
		return DeadLetter{ID: id, Message: msg}
	}
	msg, _ = raw(stored)
	return DeadLetter{ID: id, Message: msg, Err: fmt.Errorf("it cannot be decoded: %w", cmp.Or(err, errNoMessage))}
}

var errNoMessage = errors.New("the marshaler returned no message")

// withoutPanic calls a function of the service. Dead letters are the very messages that such functions cannot cope with.
func withoutPanic[In, Out any](call func(In) (Out, error), in In) (out Out, err error) {
	defer func() {
		if reason := recover(); reason != nil {
			err = fmt.Errorf("panic: %v", reason)
		}
	}()
	return call(in)
}
