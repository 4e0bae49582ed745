package system_test

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

// event is one in the log of a shard.
type event struct {
	id, entity string
	number     int  // of the entity, from 1
	fails      bool // until it is held
	isCopy     bool
	published  chan struct{} // closed when it is
}

func eventID(entity string, number int) string { return entity + "-" + strconv.Itoa(number) }

func (e *event) message(ctx context.Context) *message.Message {
	msg := message.NewMessageWithContext(ctx, e.id, []byte(e.id))
	msg.Metadata = message.Metadata{"event_id": e.id, "entity": e.entity, "number": strconv.Itoa(e.number)}
	if e.fails {
		msg.Metadata["fails"] = "yes"
	}
	return msg
}

// broker has an ordered log for each shard. Whoever takes a shard begins after the last
// acknowledged event. The former owner is not told: only its acknowledgements are refused.
type broker struct {
	events []*event // of all shards
	chance *chance

	mu        sync.Mutex // guards what follows
	shards    [shards]shard
	last      map[string]int             // number of the last output, by entity
	outputs   map[string]map[string]bool // entities of those that came, by effect
	overtaken []string
}

type shard struct {
	log         []*event
	acked, term int
}

func newBroker(chance *chance, events int) *broker {
	b := &broker{chance: chance, last: map[string]int{}, outputs: map[string]map[string]bool{}}
	last := map[string]int{}
	add := func(shard int, e event) {
		e.published = make(chan struct{})
		b.events = append(b.events, &e)
		b.shards[shard].log = append(b.shards[shard].log, &e)
	}
	for range events {
		i := chance.random.IntN(entities)
		entity := "e" + strconv.Itoa(i)
		last[entity]++
		add(i%shards, event{id: eventID(entity, last[entity]), entity: entity, number: last[entity], fails: chance.percent(3)})
		if log := b.shards[i%shards].log; chance.percent(5) { // the producer sends again
			again := *log[chance.random.IntN(len(log))]
			again.isCopy = true
			add(i%shards, again)
		}
	}
	return b
}

func (b *broker) take(shard int) (term, at int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	s := &b.shards[shard]
	s.term++
	return s.term, s.acked
}

func (b *broker) ack(shard, term, upTo int) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	s := &b.shards[shard]
	if s.term != term {
		return false
	}
	s.acked = upTo
	return true
}

func (b *broker) unread() (n int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, s := range b.shards {
		n += len(s.log) - s.acked
	}
	return n
}

// output takes an output.
func (b *broker) output(msg *message.Message) {
	b.mu.Lock()
	defer b.mu.Unlock()
	entity := msg.Metadata.Get("entity")
	number, _ := strconv.Atoi(msg.Metadata.Get("number"))
	switch last := b.last[entity]; {
	case number > last+1:
		b.overtaken = append(b.overtaken, fmt.Sprintf("%s came after number %d", eventID(entity, number), last))
		fallthrough
	case number == last+1:
		b.last[entity] = number
	}
	id := msg.Metadata.Get("effect")
	if b.outputs[id] == nil {
		b.outputs[id] = map[string]bool{}
	}
	b.outputs[id][entity] = true
}

// subscriber reads all shards, each of them now and then.
type subscriber struct{ *instance }

func (s subscriber) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	messages := make(chan *message.Message)
	var readers sync.WaitGroup
	for shard := range shards {
		readers.Go(func() {
			for s.pause(ctx, 2*time.Second) {
				if s.groups {
					s.readAhead(ctx, shard, messages)
				} else {
					s.read(ctx, shard, messages)
				}
			}
		})
	}
	go func() {
		readers.Wait()
		close(messages)
	}()
	return messages, nil
}

func (subscriber) Close() error { return nil }

// read takes the shard, and reads until it notices that another instance has taken it.
func (s subscriber) read(ctx context.Context, shard int, messages chan<- *message.Message) {
	term, at := s.broker.take(shard)
	for log := s.broker.shards[shard].log; at < len(log); {
		select {
		case <-log[at].published:
		case <-ctx.Done():
			return
		}
		if !s.deliver(ctx, log[at], messages) {
			if !s.pause(ctx, 20*time.Millisecond) {
				return
			}
			continue
		}
		at++
		if s.dead.Load() || !s.broker.ack(shard, term, at) && s.chance.percent(20) {
			return
		}
	}
}

// readAhead is read with up to 30 messages that are not acknowledged yet.
func (s subscriber) readAhead(ctx context.Context, shard int, messages chan<- *message.Message) {
	term, at := s.broker.take(shard)
	ctx, lose := context.WithCancel(ctx)
	defer lose()
	lease := prefetch.NewShard()
	var sent []*message.Message
	defer func() {
		lease.Release()
		for _, msg := range sent {
			select {
			case <-msg.Acked():
			case <-msg.Nacked():
			case <-ctx.Done():
			}
		}
	}()
	for log := s.broker.shards[shard].log; at < len(log); {
		for len(sent) == 0 || len(sent) < 30 && at+len(sent) < len(log) && async.IsClosed(log[at+len(sent)].published) {
			next := log[at+len(sent)]
			select {
			case <-next.published:
			case <-ctx.Done():
				return
			}
			msg := next.message(lease.Context(ctx))
			select {
			case messages <- msg:
				sent = append(sent, msg)
			case <-ctx.Done():
				return
			}
		}
		select {
		case <-sent[0].Acked():
		case <-sent[0].Nacked():
			return
		case <-ctx.Done():
			return
		}
		at, sent = at+1, sent[1:]
		if s.dead.Load() || !s.broker.ack(shard, term, at) && s.chance.percent(20) {
			return
		}
	}
}

// deliver reports whether the event was acknowledged.
func (s subscriber) deliver(ctx context.Context, e *event, messages chan<- *message.Message) bool {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	msg := e.message(ctx)
	select {
	case messages <- msg:
	case <-ctx.Done():
		return false
	}
	select {
	case <-msg.Acked():
		return true
	case <-msg.Nacked():
	case <-ctx.Done():
	}
	return false
}

// publisher is not always reached, and its answer is lost now and then.
type publisher struct{ *instance }

func (p publisher) Publish(_ string, messages ...*message.Message) error {
	for _, msg := range messages {
		p.hang()
		if p.dead.Load() || p.chance.percent(2) {
			return errFault
		}
		p.broker.output(msg)
		if p.chance.percent(1) {
			return errFault
		}
	}
	return nil
}

func (publisher) Close() error { return nil }
