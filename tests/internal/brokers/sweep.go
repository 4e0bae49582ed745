package brokers

import (
	"context"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// RecoveryLimit is the time that clients get after a fault has ended, and that each Close gets.
const RecoveryLimit = 100 * time.Second

// reportLimit is the time within which a subscriber must report that it cannot read.
const reportLimit = 2 * time.Minute

// Promise is what every cell of a [Sweep] must hold.
type Promise string

// The promises. The last three concern the time after the fault. FaultIsReported is checked only in cells that call
// [Trial.AwaitReport], because it can take minutes.
const (
	ConfirmedIsStored  Promise = "a confirmed message is stored"
	RefusedIsNotStored Promise = "a stored message is neither Unsent nor Refused"
	FaultIsReported    Promise = "the log or Ready reports the fault while it lasts"
	PublishingResumes  Promise = "publishing resumes"
	ReadingResumes     Promise = "reading resumes, and Ready is nil"
	CloseReturns       Promise = "Close returns"
)

// Cell is one kind of client under one fault.
type Cell struct {
	Name    string
	IsShort bool // The short form runs it too.

	// Strike opens the clients, hands them to the trial, and causes the fault. It checks that the fault has struck, and
	// returns when the fault has ended.
	Strike func(*Trial)

	// Limit is the promise that the manual withdraws for this cell, if any.
	Limit Limit
}

// Limit is an exception to a promise, which the manual states.
type Limit struct {
	Promise Promise
	Link    string // the section or doc comment that states it, as in "docs/brokers/kafka.md#permissions"
}

// Sweep runs the cells, and judges each by the same promises. Cells mostly wait, so up to atOnce of them run at a time,
// whatever the flag -parallel says.
func Sweep(t *testing.T, atOnce int, cells []Cell) {
	var running sync.WaitGroup
	defer running.Wait()
	places := make(chan struct{}, atOnce)
	for _, cell := range cells {
		if !cell.IsShort && !need.Long() {
			continue
		}
		places <- struct{}{}
		running.Go(func() {
			defer func() { <-places }()
			t.Run(cell.Name, func(t *testing.T) {
				trial := newTrial(t, cell.Limit)
				defer trial.closeClients()
				cell.Strike(trial)
				trial.judge()
			})
		})
	}
}

// Subscriber is a subscriber of this module.
type Subscriber interface {
	message.Subscriber
	Ready(context.Context) error
}

// Trial records what the clients of one cell report and deliver. Its methods are safe for concurrent use.
type Trial struct {
	*testing.T

	// Logger is for the cell's clients. A cell that fails prints its errors.
	Logger *logs.Recorder

	// Stored lists the UUIDs of all messages that the broker has. A cell without a subscriber must set it. The default
	// is the messages that the subscribers have delivered.
	Stored func() []string

	limit Limit

	mu          sync.Mutex // guards what follows
	clients     []io.Closer
	routes      []route
	subscribers []Subscriber
	confirmed   []string
	disowned    map[string]error // the errors that have called a message Unsent or Refused, by its UUID
	delivered   map[string]bool
}

// route is a publisher with a topic, and an entity for which it has published there.
type route struct {
	publisher     message.Publisher
	topic, entity string
}

func newTrial(t *testing.T, limit Limit) *Trial {
	return &Trial{T: t, Logger: logs.NewRecorder(), limit: limit, disowned: map[string]error{}, delivered: map[string]bool{}}
}

// Own makes the trial close a client at its end, the last one first. Publish and Read do that for their clients.
func (t *Trial) Own(client io.Closer) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !slices.Contains(t.clients, client) {
		t.clients = append(t.clients, client)
	}
}

// Stop closes a client before the end of the trial, and expects nothing more of it.
func (t *Trial) Stop(client io.Closer) {
	t.mu.Lock()
	t.clients = slices.DeleteFunc(t.clients, func(c io.Closer) bool { return c == client })
	t.routes = slices.DeleteFunc(t.routes, func(r route) bool { return r.publisher == client })
	t.subscribers = slices.DeleteFunc(t.subscribers, func(s Subscriber) bool { return s == client })
	t.mu.Unlock()

	closed := make(chan struct{})
	go func() {
		defer close(closed)
		_ = client.Close() // A broken connection may fail to close.
	}()
	select {
	case <-closed:
	case <-time.After(RecoveryLimit):
		t.broke(CloseReturns, "%T still closes after %v", client, RecoveryLimit)
	}
}

// Publish publishes messages of [Event] in one call, and records the result. No message may be passed to it twice.
// After the fault, the trial publishes a further event for each entity that has come first in a call.
func (t *Trial) Publish(publisher message.Publisher, topic string, messages ...*message.Message) error {
	t.Own(publisher)
	used := route{publisher: publisher, topic: topic, entity: messages[0].Metadata.Get("entity")}
	err := publisher.Publish(topic, messages...)
	failed, hasLists := errors.AsType[*ordering.PublishError](err)

	t.mu.Lock()
	defer t.mu.Unlock()
	if !slices.Contains(t.routes, used) {
		t.routes = append(t.routes, used)
	}
	for _, msg := range messages {
		switch {
		case err == nil:
			t.confirmed = append(t.confirmed, msg.UUID)
		case !hasLists || slices.Contains(failed.Unknown, msg.UUID):
			// The error says nothing about this message.
		case slices.Contains(failed.Refused, msg.UUID) || slices.Contains(failed.Unsent, msg.UUID):
			t.disowned[msg.UUID] = err
		default:
			t.confirmed = append(t.confirmed, msg.UUID)
		}
	}
	return err
}

// Expect records messages that were stored in another way than by Publish, and that must be delivered too.
func (t *Trial) Expect(uuids ...string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.confirmed = append(t.confirmed, uuids...)
}

// Read subscribes, and acks all messages. It returns the error of Subscribe.
func (t *Trial) Read(subscriber Subscriber, topic string) error {
	t.Own(subscriber)
	messages, err := subscriber.Subscribe(t.Context(), topic)
	if err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.subscribers = append(t.subscribers, subscriber)
	go func() {
		for msg := range messages {
			t.mu.Lock()
			t.delivered[msg.UUID] = true
			t.mu.Unlock()
			msg.Ack()
		}
	}()
	return nil
}

// AwaitDelivery waits until all messages that are confirmed so far have been delivered.
func (t *Trial) AwaitDelivery() {
	t.Helper()
	isDelivered := holdsBefore(time.Now().Add(RecoveryLimit), func() bool { return len(t.undelivered()) == 0 })
	require.True(t, isDelivered, "%d messages are not delivered", len(t.undelivered()))
}

// AwaitReport waits until a logged error, or the error of a subscriber's Ready, matches a regular expression. Call it
// while the fault lasts, and after storing a message that the fault keeps from the subscribers.
func (t *Trial) AwaitReport(pattern string) {
	t.Helper()
	wanted := regexp.MustCompile(pattern)
	t.mu.Lock()
	subscribers := slices.Clone(t.subscribers)
	t.mu.Unlock()
	var reports string
	if !holdsBefore(time.Now().Add(reportLimit), func() bool {
		entries := t.Logger.Errors()
		reports = firstLines(entries, len(entries))
		for _, subscriber := range subscribers {
			reports += fmt.Sprintln("Ready returns", subscriber.Ready(t.Context()))
		}
		return wanted.MatchString(reports)
	}) {
		t.broke(FaultIsReported, "after %v, nothing matches %q in:\n%s", reportLimit, pattern, reports)
	}
	assert.NotEmpty(t, t.undelivered(), "the fault has not stopped the subscribers")
}

func (t *Trial) undelivered() []string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(t.confirmed), func(uuid string) bool { return t.delivered[uuid] })
}

func (t *Trial) judge() {
	deadline := time.Now().Add(RecoveryLimit)
	t.mu.Lock()
	routes, subscribers := slices.Clone(t.routes), slices.Clone(t.subscribers)
	t.mu.Unlock()
	require.True(t, len(subscribers) > 0 || t.Stored != nil, "the cell has no way to see what is stored")

	for _, r := range routes {
		var err error
		if !holdsBefore(deadline, func() bool {
			err = t.Publish(r.publisher, r.topic, Event(r.entity, "after the fault"))
			return err == nil
		}) {
			t.broke(PublishingResumes, "%v", err)
		}
	}
	if len(subscribers) > 0 {
		t.judgeReading(subscribers, deadline)
	}
	t.judgeStored()
}

func (t *Trial) judgeReading(subscribers []Subscriber, deadline time.Time) {
	var unready error
	if !holdsBefore(deadline, func() bool {
		unready = nil
		for _, subscriber := range subscribers {
			unready = errors.Join(unready, subscriber.Ready(t.Context()))
		}
		return unready == nil && len(t.undelivered()) == 0
	}) {
		t.broke(ReadingResumes, "%d confirmed messages are not delivered, and Ready returns %v", len(t.undelivered()), unready)
	}
}

func (t *Trial) judgeStored() {
	stored := map[string]bool{}
	if t.Stored != nil {
		for _, uuid := range t.Stored() {
			stored[uuid] = true
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	assert.NotEmpty(t, t.confirmed, "the cell has published nothing")
	for uuid, err := range t.disowned {
		if stored[uuid] || t.delivered[uuid] {
			t.broke(RefusedIsNotStored, "the broker has %s, but Publish has returned: %v", uuid, err)
		}
	}
	// Without a listing, a message that is not delivered has already broken the promise about reading.
	lost := slices.DeleteFunc(slices.Clone(t.confirmed), func(uuid string) bool { return stored[uuid] || t.delivered[uuid] })
	if t.Stored != nil && len(lost) > 0 {
		t.broke(ConfirmedIsStored, "the broker lacks %d of %d messages, such as %s", len(lost), len(t.confirmed), lost[0])
	}
}

// broke fails the cell, unless the manual withdraws that promise.
func (t *Trial) broke(promise Promise, format string, args ...any) {
	if promise == t.limit.Promise {
		t.Logf("%s states this exception to %q: %s", t.limit.Link, promise, fmt.Sprintf(format, args...))
		return
	}
	t.Errorf("the promise %q is broken: %s", promise, fmt.Sprintf(format, args...))
}

func (t *Trial) closeClients() {
	t.mu.Lock()
	clients := slices.Clone(t.clients)
	t.mu.Unlock()
	for _, client := range slices.Backward(clients) {
		t.Stop(client)
	}
	if t.Failed() {
		t.Log("The clients have logged:\n" + firstLines(t.Logger.Errors(), 20))
	}
}

func firstLines(entries []logs.Entry, n int) string {
	var lines strings.Builder
	for _, entry := range entries[:min(n, len(entries))] {
		fmt.Fprintln(&lines, entry.Msg, entry.Err, entry.Fields)
	}
	return lines.String()
}

// holdsBefore polls a condition until it is true, and reports whether that was before the deadline.
func holdsBefore(deadline time.Time, condition func() bool) bool {
	for !condition() {
		if time.Now().After(deadline) {
			return false
		}
		time.Sleep(200 * time.Millisecond)
	}
	return true
}
