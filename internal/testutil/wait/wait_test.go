package wait_test

import (
	"fmt"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// fatalRecorder keeps the text of Fatalf instead of failing the test.
type fatalRecorder struct {
	testing.TB
	text string
}

func (r *fatalRecorder) Fatalf(format string, args ...any) {
	r.text = fmt.Sprintf(format, args...)
	runtime.Goexit()
}

func TestWaitInVainEndsAtTheLimitAndNamesItsSubject(t *testing.T) {
	t.Parallel()
	const orderName = `message "7" with the metadata map["event_id":"paid"]`
	order := func() *message.Message {
		msg := message.NewMessage("7", nil)
		msg.Metadata.Set("event_id", "paid")
		return msg
	}
	for subject, waitInVain := range map[string]func(t testing.TB){
		"a condition": func(t testing.TB) { wait.Until(t, "a condition", func() bool { return false }) },
		"a value":     func(t testing.TB) { wait.Receive(t, "a value", make(chan int)) },

		"a handler to take " + orderName:  func(t testing.TB) { wait.Deliver(t, make(chan *message.Message), order()) },
		"the ack or nack of " + orderName: func(t testing.TB) { wait.Deliver(t, make(chan *message.Message, 1), order()) },
		"the ack of " + orderName: func(t testing.TB) {
			broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
			_, err := broker.Subscribe(t.Context(), "orders")
			require.NoError(t, err)
			wait.Publish(t, broker, "orders", order())
		},
		"the ack of " + orderName + " in shard 1": func(t testing.TB) {
			broker := aheadtest.New(2)
			broker.Add(1, order())
			broker.AwaitAcks(t)
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			failure, began := &fatalRecorder{TB: t}, time.Now()
			var waiting sync.WaitGroup
			waiting.Go(func() { waitInVain(failure) })
			waiting.Wait()
			require.Equal(t, "timed out after 15m0s waiting for "+subject, failure.text)
			require.Equal(t, 15*time.Minute, time.Since(began).Round(time.Second))
		})
	}
}

func TestLimitInRealTimeIsOneMinute(t *testing.T) {
	t.Parallel()
	require.Equal(t, time.Minute, wait.Limit())
}

func TestBacklogMayOutlastTheLimitWhileAcksKeepComing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const backlog = 4
		broker, began, timePerAck := aheadtest.New(1), time.Now(), wait.Limit()/2
		for id := range backlog {
			broker.Add(0, message.NewMessage(fmt.Sprint(id), nil))
		}
		messages, err := broker.Subscribe(t.Context(), "orders")
		require.NoError(t, err)
		go func() {
			for msg := range messages {
				time.Sleep(timePerAck)
				msg.Ack()
			}
		}()
		broker.AwaitAcks(t)
		require.Equal(t, backlog*timePerAck, time.Since(began))
		require.NoError(t, broker.Close())
	})
}
