// Package wait has the waits of tests. Each ends its test after [Limit], and names what it has waited for. All of them
// also work in the virtual time of testing/synctest.
package wait

import (
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
)

const (
	realLimit = time.Minute

	// virtualLimit is longer, because tests in virtual time sit out outages and timeouts of several minutes. It is no
	// longer than they need: a store's background jobs send real statements in each virtual second.
	virtualLimit = 15 * time.Minute

	pollInterval = 10 * time.Millisecond
)

var processStart = time.Now()

// IsVirtual reports whether the caller runs in virtual time, which begins in the year 2000.
func IsVirtual() bool { return time.Now().Before(processStart) }

// Limit returns how long a test waits for something that must happen: one minute, or 15 minutes of virtual time.
func Limit() time.Duration {
	if IsVirtual() {
		return virtualLimit
	}
	return realLimit
}

// Until polls a condition until it is true.
func Until(t testing.TB, what string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(Limit()); !condition(); time.Sleep(pollInterval) {
		if time.Now().After(deadline) {
			TimedOut(t, what)
		}
	}
}

// Receive returns the next value of a channel, or the zero value once it is closed.
func Receive[V any](t testing.TB, what string, from <-chan V) (value V) {
	t.Helper()
	select {
	case value = <-from:
	case <-time.After(Limit()):
		TimedOut(t, what)
	}
	return value
}

// Publish publishes messages one by one to a GoChannel with BlockPublishUntilSubscriberAck, and so waits for their acks.
func Publish(t testing.TB, publisher message.Publisher, topic string, messages ...*message.Message) {
	t.Helper()
	for _, msg := range messages {
		name, result := Describe(msg), make(chan error, 1)
		go func() { result <- publisher.Publish(topic, msg) }()
		if err := Receive(t, "the ack of "+name, result); err != nil {
			t.Fatalf("publish %s: %v", name, err)
		}
	}
}

// Deliver sends a message to a subscription's channel, waits for its ack or nack, and reports whether it was acked.
func Deliver(t testing.TB, to chan<- *message.Message, msg *message.Message) (isAcked bool) {
	t.Helper()
	name := Describe(msg) // Once the message is sent, its handler may change it.
	select {
	case to <- msg:
	case <-time.After(Limit()):
		TimedOut(t, "a handler to take "+name)
	}
	select {
	case <-msg.Acked():
		return true
	case <-msg.Nacked():
	case <-time.After(Limit()):
		TimedOut(t, "the ack or nack of "+name)
	}
	return false
}

// TimedOut ends a test whose wait has reached [Limit].
func TimedOut(t testing.TB, what string) {
	t.Helper()
	t.Fatalf("timed out after %v waiting for %s", Limit(), what)
}

// Describe names a message by its UUID and its metadata, where most tests keep the event's id. It cuts long values.
func Describe(msg *message.Message) string {
	return fmt.Sprintf("message %.60q with the metadata %.60q", msg.UUID, msg.Metadata)
}
