package outbox

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/membership"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

const (
	minLook = 100 * time.Millisecond // the pauses between two looks for stored outputs
	maxLook = time.Second

	listed     = 1000            // outputs that are looked at, or deleted, together
	loaded     = 8 << 20         // bytes of the payloads that are read together
	atATime    = 8               // lanes of a topic
	longWait   = time.Second     // for them; then the other topics have their turn
	maxRefused = 5 * time.Minute // between two tries of an output
)

// hanging is when a publish that does not return is reported.
var hanging = 30 * time.Second

// lane is a row of outputs that are sent one after the other: those of an entity, or those of a
// topic that have none.
type lane struct{ entity, topic string }

func (out *stored) lane() lane {
	if out.Entity != "" {
		return lane{entity: out.Entity}
	}
	return lane{topic: out.Topic}
}

// sender sends stored outputs. Several lanes go at a time, and a look for more does not wait for
// them: who refuses an output, or takes long, keeps back no other lane.
type sender struct {
	*Outbox
	member *membership.Member
	places map[string]chan struct{} // by topic
	busy   map[lane]bool            // until settle, so that what was read before is not sent again

	lanes sync.WaitGroup
	mu    sync.Mutex // guards what follows
	sent  []Output   // not yet deleted
	ended []lane
}

// Relay sends what is stored until ctx ends, while member leads.
func (o *Outbox) Relay(ctx context.Context, member *membership.Member) {
	s := &sender{Outbox: o, member: member, places: map[string]chan struct{}{}, busy: map[lane]bool{}}
	for pause := minLook; sqldb.Pause(ctx, pause); pause = min(2*pause, maxLook) {
		moved, settled := s.settle(ctx)
		if settled && member.IsLeader() {
			began, err := s.pass(ctx)
			if err != nil && ctx.Err() == nil {
				o.logger.Error("Can't read stored outputs", err, watermill.LogFields{"outbox": o.name})
			}
			moved += began
		}
		if moved > 0 {
			pause = minLook / 4
		}
	}
	s.lanes.Wait()
	s.settle(ctx)
}

// settle deletes what was sent, and then lets the lanes that have ended begin again.
func (s *sender) settle(ctx context.Context) (moved int, ok bool) {
	s.mu.Lock()
	sent, ended := s.sent, s.ended
	s.mu.Unlock()
	if !s.forget(ctx, sent) {
		return 0, false
	}
	s.mu.Lock()
	s.sent, s.ended = s.sent[len(sent):], s.ended[len(ended):]
	s.mu.Unlock()
	for _, l := range ended {
		delete(s.busy, l)
	}
	return len(sent), true
}

// pass goes through the stored outputs, in the order of their numbers, until some lanes have begun.
func (s *sender) pass(ctx context.Context) (began int, err error) {
	// An output that commits during the pass may be on a page that is read already. Those that
	// follow it have higher numbers than any output that is stored now.
	var last int64
	err = s.from.db.QueryRowContext(ctx, s.from.db.Bind("SELECT COALESCE(MAX(number), 0) FROM {output_messages}")).Scan(&last)
	if err != nil {
		return 0, err
	}
	behind, waited := map[lane]bool{}, map[string]time.Duration{}
	for after, full := int64(0), last > 0; full && began == 0 && ctx.Err() == nil; {
		outputs, err := s.list(ctx, after, last)
		if err != nil {
			return 0, err
		}
		full = len(outputs) == listed
		var free []stored
		for _, out := range outputs {
			after = out.Number
			switch l := out.lane(); {
			case s.busy[l] || behind[l]:
			case len(s.places[out.Topic]) == atATime: // it is slow
				behind[l] = true
			case out.due:
				free = append(free, out)
			case out.Entity != "":
				behind[l] = true
			}
		}
		if began, err = s.begin(ctx, free, waited); err != nil {
			return began, err
		}
		for _, out := range free { // there was no place for some
			behind[out.lane()] = true
		}
	}
	return began, nil
}

// stored is an output as it was read.
type stored struct {
	Output
	size     int64 // of the payload, in bytes
	due      bool
	attempts int
	damaged  error // somebody has changed its row
}

// list returns outputs without their messages.
func (s *sender) list(ctx context.Context, after, last int64) ([]stored, error) {
	rows, err := s.from.db.QueryContext(ctx, s.from.db.Bind("SELECT number, entity, topic, LENGTH(payload), attempts, due_at <= "+s.from.db.Dialect.FromNow(0)+
		" FROM {output_messages} WHERE consumer_name = ? AND number > ? AND number <= ? ORDER BY number LIMIT ?"), sqldb.EncodeKey(s.name), after, last, listed)
	var all []stored
	err = sqldb.EachRow(rows, err, func() error {
		var out stored
		err := rows.Scan(&out.Number, &out.Entity, &out.Topic, &out.size, &out.attempts, &out.due)
		all = append(all, out)
		return err
	})
	return all, err
}

// begin reads the messages of the first outputs, and begins to send their lanes.
func (s *sender) begin(ctx context.Context, outputs []stored, waited map[string]time.Duration) (began int, err error) {
	size, n := int64(0), 0
	for ; n < len(outputs) && (n == 0 || size+outputs[n].size <= loaded); n++ {
		size += outputs[n].size
	}
	var order []lane
	lanes := map[lane][]stored{}
	for part := range slices.Chunk(outputs[:n], page) {
		if err := s.load(ctx, part); err != nil {
			return 0, err
		}
		for _, out := range part {
			if out.Message == nil {
				continue // somebody has deleted it
			}
			l := out.lane()
			if lanes[l] == nil {
				order = append(order, l)
			}
			lanes[l] = append(lanes[l], out)
		}
	}
	for _, l := range order {
		place := s.enter(ctx, lanes[l][0].Topic, waited)
		if place == nil {
			continue
		}
		s.busy[l] = true
		began++
		s.lanes.Go(func() {
			s.send(ctx, l, lanes[l])
			<-place
		})
	}
	return began, nil
}

// load reads the messages of up to a page of outputs.
func (s *sender) load(ctx context.Context, outputs []stored) error {
	place, numbers := map[int64]*stored{}, make([]int64, len(outputs))
	for i := range outputs {
		place[outputs[i].Number], numbers[i] = &outputs[i], outputs[i].Number
	}
	rows, err := s.from.db.QueryContext(ctx, s.from.db.Bind("SELECT number, uuid, metadata, payload FROM {output_messages} WHERE "+s.from.db.Dialect.Among("number")), s.from.db.Dialect.Numbers(numbers))
	return sqldb.EachRow(rows, err, func() error {
		var number int64
		var uuid string
		var metadata, payload []byte
		if err := rows.Scan(&number, &uuid, &metadata, &payload); err != nil {
			return err
		}
		out := place[number]
		out.Message, out.damaged = envelope.DecodeMessage(uuid, metadata, payload)
		return nil
	})
}

// enter takes one of the topic's places, or returns nil. In a pass it waits for longWait at most.
func (s *sender) enter(ctx context.Context, topic string, waited map[string]time.Duration) chan struct{} {
	place := s.places[topic]
	if place == nil {
		place = make(chan struct{}, atATime)
		s.places[topic] = place
	}
	select {
	case place <- struct{}{}:
		return place
	default:
	}
	began := time.Now()
	defer func() { waited[topic] += time.Since(began) }()
	select {
	case place <- struct{}{}:
		return place
	case <-time.After(longWait - waited[topic]):
	case <-ctx.Done():
	}
	return nil
}

// send sends outputs of a lane. One that is refused keeps back those of its entity.
func (s *sender) send(ctx context.Context, l lane, outputs []stored) {
	for _, out := range outputs {
		if ctx.Err() != nil || !s.member.IsLeader() {
			break
		}
		if s.publish(ctx, out) {
			s.mu.Lock()
			s.sent = append(s.sent, out.Output)
			s.mu.Unlock()
		} else if l.entity != "" {
			break
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ended = append(s.ended, l)
}

// publish publishes one output, or notes why that can't be done now.
func (s *sender) publish(ctx context.Context, out stored) bool {
	fields := watermill.LogFields{"outbox": s.name, "output": out.Number, "topic": out.Topic, "message_uuid": out.Message.UUID}
	var resume func()
	done := s.member.IfSlow(hanging, func() error {
		cause := errors.New("its publisher does not return")
		s.logger.Error("Stored output waits", cause, fields)
		resume = s.member.Yield() // so another instance leads, if there is one: its publisher may work
		return fmt.Errorf("output %d for topic %s: %w", out.Number, out.Topic, cause)
	})
	err := out.damaged
	if err == nil {
		out.Message.SetContext(ctx)
		err = s.attempt(out)
	}
	if done() {
		resume()
	}
	if err == nil || ctx.Err() != nil {
		return err == nil
	}
	reason := text.Cut(err.Error())
	s.logger.Error("Output is refused; it stays stored and is tried again", err, fields.Add(watermill.LogFields{"attempts": out.attempts + 1}))
	pause := min(time.Second<<min(out.attempts, 10), maxRefused)
	_, err = s.from.db.ExecContext(context.WithoutCancel(ctx), s.from.db.Bind("UPDATE {output_messages} SET attempts = attempts + 1, error = ?, due_at = "+
		s.from.db.Dialect.FromNow(pause)+" WHERE number = ?"), reason, out.Number)
	if err != nil {
		s.logger.Error("Can't note a refused output", err, fields)
	}
	return false
}

func (s *sender) attempt(out stored) (err error) {
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("publisher panicked: %v", r)
		}
	}()
	return s.publisher.Publish(out.Topic, out.Message)
}
