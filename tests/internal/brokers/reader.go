package brokers

import (
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

// Reader subscribes as the plugin does: it gets messages ahead of their acknowledgements, and warnings.
type Reader struct {
	*prefetch.Reader
	Messages <-chan *message.Message

	t          testing.TB
	subscriber message.Subscriber
	received   []*message.Message

	mu       sync.Mutex
	warnings []string
}

// DefaultWindow leaves it to the subscriber how many messages it delivers ahead of their acks.
const DefaultWindow = 0

// ReadAhead subscribes with a window of unacked messages, until Stop or the end of the test.
func ReadAhead(t testing.TB, subscriber message.Subscriber, topic string, window int) *Reader {
	t.Helper()
	ctx, reader := prefetch.NewReader(t.Context())
	r := &Reader{Reader: reader, t: t, subscriber: subscriber}
	reader.SetWindow(window)
	reader.OnWarning(func(text string) {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.warnings = append(r.warnings, text)
	})
	var err error
	r.Messages, err = subscriber.Subscribe(ctx, topic)
	require.NoError(t, err)
	t.Cleanup(r.Stop)
	return r
}

// WantPayloadsFromTo receives the messages of a [Series] from first to last, in order, and leaves them unacknowledged.
func (r *Reader) WantPayloadsFromTo(first, last int) []*message.Message {
	r.t.Helper()
	before := len(r.received)
	for n := first; n <= last; n++ {
		msg := Receive(r.t, r.Messages)
		r.received = append(r.received, msg)
		require.Equal(r.t, strconv.Itoa(n), string(msg.Payload))
	}
	return r.received[before:]
}

// ExpectNothing fails if a message arrives within a short time.
func (r *Reader) ExpectNothing() {
	r.t.Helper()
	select {
	case msg := <-r.Messages:
		msg.Nack()
		require.FailNow(r.t, "unexpected message", "%.20s", msg.Payload)
	case <-time.After(quiet):
	}
}

// Stop closes the subscriber and nacks what is unacknowledged, like a graceful shutdown.
func (r *Reader) Stop() {
	closed := make(chan error, 1)
	go func() { closed <- r.subscriber.Close() }()
	for _, msg := range r.received {
		msg.Nack()
	}
	for msg := range r.Messages {
		msg.Nack()
	}
	require.NoError(r.t, <-closed)
}

// Warnings returns the warnings so far, one per line.
func (r *Reader) Warnings() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return strings.Join(r.warnings, "\n")
}

// AwaitWarning waits for a warning that contains text.
func (r *Reader) AwaitWarning(text string) {
	r.t.Helper()
	require.EventuallyWithT(r.t, func(t *assert.CollectT) {
		assert.Contains(t, r.Warnings(), text)
	}, timeout, 20*time.Millisecond)
}

// AckBackward acknowledges messages in reverse order.
func AckBackward(messages []*message.Message) {
	for _, msg := range slices.Backward(messages) {
		msg.Ack()
	}
}

// SlidingWindow tests subscribers of one group on a topic that holds a [Series] of 2 × window messages: the window
// fills, moves while messages are in flight, and no position is stored past an unfinished message.
func SlidingWindow(t *testing.T, newSubscriber func() message.Subscriber, topic string, window int) {
	t.Helper()
	r := ReadAhead(t, newSubscriber(), topic, window)
	inFlight := r.WantPayloadsFromTo(1, window)
	r.ExpectNothing()

	finished := window / 2
	AckBackward(inFlight[:finished])
	later := r.WantPayloadsFromTo(window+1, window+finished)
	r.ExpectNothing()
	AckBackward(later)
	AckBackward(inFlight[finished+1:])
	r.Stop()

	ReadAhead(t, newSubscriber(), topic, window).WantPayloadsFromTo(finished+1, finished+1)
}
