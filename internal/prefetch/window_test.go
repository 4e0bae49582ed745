package prefetch_test

import (
	"context"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// record is what a broker's client reads.
type record struct {
	offset  int
	payload string
}

// rig is a queue with a supervising reader. Use it in a synctest bubble.
type rig struct {
	reader   *prefetch.Reader
	messages chan *message.Message
	acked    []record // Read it after synctest.Wait.
}

const rigTimeout = time.Minute

func newRig(t *testing.T, records int) *rig {
	t.Helper()
	ctx, reader := prefetch.NewReader(t.Context())
	reader.Supervise()
	r := &rig{reader: reader, messages: make(chan *message.Message, prefetch.Window)}
	subscription := prefetch.Subscription{
		Reader: reader, Messages: r.messages, Timeout: rigTimeout, Patience: time.Second, Logger: watermill.NopLogger{},
	}
	q := prefetch.NewQueue(subscription,
		func(read record) *message.Message { return message.NewMessage(read.payload, nil) },
		func(read record) { r.acked = append(r.acked, read) })
	q.Finished = func(read record) record { return record{offset: read.offset} }
	for offset := range records {
		q.Add(record{offset: offset, payload: strconv.Itoa(offset)})
	}
	go q.Run(ctx, nil)
	return r
}

// next returns nil if no message arrives within a second.
func (r *rig) next() *message.Message {
	select {
	case msg := <-r.messages:
		r.reader.Receive(msg)
		return msg
	case <-time.After(time.Second):
		return nil
	}
}

func TestLaterMessagesPassAHungOneUpToTheBound(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, prefetch.MaxAhead+10)
		hung, passed := r.next(), 0
		for msg := r.next(); msg != nil; msg = r.next() {
			msg.Ack()
			passed++
		}
		synctest.Wait()
		if passed != prefetch.MaxAhead || len(r.acked) > 0 {
			t.Fatalf("%d messages have passed, and %d offsets are committed", passed, len(r.acked))
		}

		hung.Ack()
		if r.next() == nil {
			t.Error("delivery does not go on")
		}
		synctest.Wait()
		if len(r.acked) != passed+1 {
			t.Errorf("%d offsets are committed, want %d", len(r.acked), passed+1)
		}
		for offset, got := range r.acked[1:] {
			if got != (record{offset: offset + 1}) {
				t.Fatalf("got %+v, want only the offset %d", got, offset+1)
			}
		}
	})
}

func TestWindowCountsUnfinishedMessages(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r, unfinished := newRig(t, 10*prefetch.Window), 0
		for i, msg := 0, r.next(); msg != nil; i, msg = i+1, r.next() {
			if i%3 == 0 {
				unfinished++
			} else {
				msg.Ack()
			}
		}
		if unfinished != prefetch.Window {
			t.Errorf("%d messages are unacknowledged, want %d", unfinished, prefetch.Window)
		}
	})
}

func TestDroppedMessagesLeaveTheWindowOfASequentialReader(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const dropped = 3 * prefetch.Window
		r := newRig(t, 1+dropped)
		r.reader.SetAcksInOrder(true)
		r.next() // The reader keeps the oldest message.
		for i := range dropped {
			select {
			case msg := <-r.messages:
				msg.Ack() // A decorator drops it.
			case <-time.After(time.Second):
				t.Fatalf("delivery stops after %d dropped messages", i)
			}
		}
	})
}

func TestNackRedeliversOnlyUnfinishedMessages(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, 5)
		first := []*message.Message{r.next(), r.next(), r.next(), r.next(), r.next()}
		first[1].Ack()
		first[4].Ack()
		for _, msg := range first {
			msg.Nack()
		}
		var again []string
		for msg := r.next(); msg != nil; msg = r.next() {
			again = append(again, msg.UUID)
			msg.Ack()
		}
		synctest.Wait()
		if !slices.Equal(again, []string{"0", "2", "3"}) || len(r.acked) != 5 {
			t.Errorf("redelivered %q, committed %v", again, r.acked)
		}
	})
}

func TestSubscriberOnlyGuardsASupervisedMessage(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct{ received, beats, redelivered bool }{
		"the reader is alive":     {received: true, beats: true},
		"the reader has vanished": {received: true, redelivered: true},
		"a decorator has lost it": {beats: true, redelivered: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				r := newRig(t, 1)
				msg := wait.Receive(t, "the message", r.messages)
				if c.received {
					r.reader.Receive(msg)
				}
				for began := time.Now(); time.Since(began) < 2*rigTimeout; time.Sleep(time.Second) {
					if c.beats {
						r.reader.Beat()
					}
				}
				ended, again := msg.Context().Err() != nil, r.next() != nil
				if ended != c.redelivered || again != c.redelivered {
					t.Errorf("context ended: %v, redelivered: %v", ended, again)
				}
			})
		})
	}
}

func TestReaderFindsTheShardOfAMessageWhoseContextWasReplaced(t *testing.T) {
	t.Parallel()
	type traceKey struct{}
	for name, decorate := range map[string]func(*message.Message) *message.Message{
		"in place": func(msg *message.Message) *message.Message { msg.UUID = ""; return msg },
		"copied":   (*message.Message).Copy,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				r := newRig(t, 1)
				msg := wait.Receive(t, "the message", r.messages)
				shard, arrived := prefetch.ShardFrom(msg.Context()), decorate(msg)
				arrived.SetContext(context.WithValue(t.Context(), traceKey{}, "trace"))
				receipt := r.reader.Receive(arrived)
				if receipt.Shard != shard || receipt.Context.Value(traceKey{}) != "trace" {
					t.Fatalf("got %+v", receipt)
				}
				msg.Nack()
				wait.Receive(t, "the end of the message's context", receipt.Context.Done())
			})
		})
	}
}

func TestNackIsPassedOnWithoutAReader(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		messages, release := make(chan *message.Message), make(chan struct{})
		var told []string
		q := prefetch.NewQueue(prefetch.Subscription{Messages: messages, Patience: time.Second, Logger: watermill.NopLogger{}},
			func(id string) *message.Message { return message.NewMessage(id, nil) },
			func(id string) { told = append(told, "ack "+id) })
		q.Nacked = func(id string, _ bool) bool {
			told = append(told, "nack "+id)
			return true
		}
		q.Add("1", "2", "3")
		go q.Run(t.Context(), release)
		first := wait.Receive(t, "message 1", messages)
		time.Sleep(time.Hour) // There is no timeout.
		first.Nack()
		wait.Receive(t, "message 2", messages).Ack()
		last := wait.Receive(t, "message 3", messages)
		close(release)
		last.Nack()
		synctest.Wait()
		if !slices.Equal(told, []string{"nack 1", "ack 2"}) {
			t.Errorf("got %q", told)
		}
	})
}
