package outbox_test

import (
	"database/sql"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
)

// slowBroker accepts every call after a time that may depend on its size.
type slowBroker struct {
	broker
	perCall, perMessage time.Duration
	calls, longestCall  atomic.Int64
}

func (b *slowBroker) Publish(topic string, messages ...*message.Message) error {
	takes := b.perCall + time.Duration(len(messages))*b.perMessage
	b.calls.Add(1)
	if int64(takes) > b.longestCall.Load() {
		b.longestCall.Store(int64(takes))
	}
	time.Sleep(takes)
	return b.broker.Publish(topic, messages...)
}

// startSlow runs an instance, which must log no error.
func startSlow(t *testing.T, db *sql.DB, b *slowBroker) *deduplicator.Outbox {
	logger := logs.NewRecorder()
	t.Cleanup(func() {
		if logged := logger.Errors(); len(logged) > 0 {
			t.Errorf("the log has %v", logged)
		}
		time.Sleep(time.Minute) // The calls that the shutdown has abandoned return.
	})
	box := deduplicator.NewOutbox(openStore(t, db), b, deduplicator.OutboxLogger(logger))
	startRelay(t, box)
	time.Sleep(time.Second)
	return box
}

func backlog(outputs, entities int) []*message.Message {
	messages := make([]*message.Message, outputs)
	for i := range messages {
		messages[i] = newMessage(fmt.Sprint(i), fmt.Sprint(i%entities))
	}
	return messages
}

func TestSlowBrokerStillGetsBatches(t *testing.T) {
	t.Parallel()
	for _, perCall := range []time.Duration{1200 * time.Millisecond, 10 * time.Second} {
		t.Run(perCall.String(), func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, db *sql.DB) {
				b := &slowBroker{perCall: perCall}
				publish(t, db, startSlow(t, db, b), "orders", backlog(600, 600)...)
				wantEmptyWithin(t, db, 12*perCall)
			})
		})
	}
}

func TestBatchesOfAPublisherThatSendsOneByOneEndInTime(t *testing.T) {
	t.Parallel()
	for perMessage, limit := range map[time.Duration]time.Duration{
		100 * time.Millisecond: 2 * time.Second, // A shutdown waits for that.
		3 * time.Second:        15 * time.Second,
	} {
		t.Run(perMessage.String(), func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, db *sql.DB) {
				b := &slowBroker{perMessage: perMessage}
				publish(t, db, startSlow(t, db, b), "orders", backlog(300, 300)...)
				wantEmptyWithin(t, db, 60*perMessage)
				if longest := time.Duration(b.longestCall.Load()); longest > limit {
					t.Errorf("a call took %v, want at most %v", longest, limit)
				}
			})
		})
	}
}

func TestLeaderThatFallsBehindYieldsToAFastInstance(t *testing.T) {
	t.Parallel()
	for name, entities := range map[string]int{"one entity": 1, "many entities": 300} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, db *sql.DB) {
				slow := &slowBroker{perCall: 10 * time.Second}
				startSlow(t, db, slow)
				publish(t, db, startSlow(t, db, &slowBroker{perCall: time.Millisecond}), "orders", backlog(300, entities)...)
				wantEmptyWithin(t, db, 45*time.Second)
				require.Positive(t, slow.calls.Load(), "the slow instance has never led")
			})
		})
	}
}

func TestLeaderStaysWhileTheBrokerIsSlowForAll(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, db *sql.DB) {
		leader, other := &slowBroker{perCall: 10 * time.Second}, &slowBroker{perCall: 2 * time.Second}
		box := startSlow(t, db, leader)
		startSlow(t, db, other)
		publish(t, db, box, "orders", backlog(8, 1)...)
		wantEmptyWithin(t, db, 90*time.Second)
		calls := leader.calls.Load()
		publish(t, db, box, "orders", newMessage("later", "7"))
		wantEmptyWithin(t, db, 15*time.Second)
		if leader.calls.Load() == calls {
			t.Error("the leadership has moved")
		}
	})
}
