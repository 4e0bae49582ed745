package outbox_test

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

var errRefused = errors.New("refused")

func TestRefusingTopicIsProbedAndDelaysOnlyItself(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		const backlog = 2500
		var recovered atomic.Bool
		var refusals atomic.Int32
		b := &broker{do: func(topic string, _ *message.Message) error {
			if topic == "broken" && !recovered.Load() {
				refusals.Add(1)
				return errRefused
			}
			return nil
		}}
		logger := logs.NewRecorder()
		outbox := deduplicator.NewOutbox(open(t, db), b, deduplicator.OutboxLogger(logger))
		fill(t, db, "outbox", "broken", "CONCAT('e', i)", backlog)
		publish(t, db, outbox, "orders", newMessage("healthy", "z"))
		run(t, outbox)
		b.await(t, 1)
		await(t, db, 1, "SELECT CASE WHEN SUM(attempts) > 23 THEN 1 ELSE 0 END FROM output_messages") // A probe has run.
		lines := len(logger.Errors())
		if refusals.Load() > 150 || lines > 20 {
			t.Errorf("%d publishes were refused and %d lines logged", refusals.Load(), lines)
		}

		recovered.Store(true)
		await(t, db, 0, "SELECT COUNT(*) FROM output_messages")
		if got := len(b.has()); got != backlog+1 {
			t.Errorf("%d outputs were published, want %d", got, backlog+1)
		}
	})
}

// carelessBroker accepts any part of a batch, and checks the order of each entity. UUIDs count up within an entity.
type carelessBroker struct {
	t *testing.T

	mu      sync.Mutex
	refuse  map[string]int // How often to refuse a message, by entity and UUID.
	next    map[string]int
	largest int
}

func (b *carelessBroker) Publish(_ string, messages ...*message.Message) (err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.largest = max(b.largest, len(messages))
	for _, msg := range slices.Backward(messages) {
		entity, position := msg.Metadata[ordering.PartitionKeyMetadata], must(strconv.Atoi(msg.UUID))(b.t)
		if b.refuse[entity+"/"+msg.UUID] > 0 {
			b.refuse[entity+"/"+msg.UUID]--
			err = errRefused
			continue
		}
		if position > b.next[entity] || position < b.next[entity]-1 {
			b.t.Errorf("entity %s: got output %d, want %d", entity, position, b.next[entity])
		}
		b.next[entity] = position + 1
	}
	return err
}

func (*carelessBroker) Close() error { return nil }

func TestBatchesKeepTheOrderOfEachEntityAcrossTopics(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		const entities, each = 80, 8
		b := &carelessBroker{t: t, next: map[string]int{}, refuse: map[string]int{"7/2": 2, "60/1": 2, "31/5": 1, "44/6": 2}}
		outbox := deduplicator.NewOutbox(open(t, db), b, deduplicator.OutboxLogger(watermill.NopLogger{}))
		for position := range each {
			var messages []*message.Message
			for entity := range entities {
				messages = append(messages, newMessage(strconv.Itoa(position), strconv.Itoa(entity)))
			}
			publish(t, db, outbox, fmt.Sprint("topic ", position/4), messages...)
		}
		run(t, outbox)
		await(t, db, 0, "SELECT COUNT(*) FROM output_messages")
		b.mu.Lock()
		defer b.mu.Unlock()
		for entity := range entities {
			if got := b.next[strconv.Itoa(entity)]; got != each {
				t.Errorf("entity %d: %d outputs were published, want %d", entity, got, each)
			}
		}
		if b.largest < 2 {
			t.Error("no call had more than one message")
		}
	})
}

func TestOutputsWithoutAnEntityKeepTheirOrder(t *testing.T) {
	t.Parallel()
	const backlog = 2500
	db, b := testdb.Open(t, testdb.PGX), &broker{}
	outbox := deduplicator.NewOutbox(open(t, db), b)
	fill(t, db, "outbox", "orders", "''", backlog)
	run(t, outbox)
	numerically := func(a, b string) int { return cmp.Or(len(a)-len(b), cmp.Compare(a, b)) }
	if !slices.IsSortedFunc(b.await(t, backlog), numerically) {
		t.Error("the outputs were reordered")
	}
}

type tenantKey struct{}

func TestContextSurvivesTheOutbox(t *testing.T) {
	t.Parallel()
	db, published := testdb.Open(t, testdb.SQLite), make(chan *message.Message, 2)
	publisher := must(delay.NewPublisher(&broker{do: func(_ string, msg *message.Message) error {
		published <- msg
		return nil
	}}, delay.PublisherConfig{AllowNoDelay: true}))(t)
	outbox := deduplicator.NewOutbox(open(t, db), publisher, deduplicator.OutboxPassDelays(), deduplicator.OutboxContext(
		func(ctx context.Context, metadata message.Metadata) {
			metadata["tenant"], _ = ctx.Value(tenantKey{}).(string)
		},
		func(ctx context.Context, metadata message.Metadata) context.Context {
			return context.WithValue(ctx, tenantKey{}, metadata["tenant"])
		},
	))
	run(t, outbox)
	msg := newMessage("1", "7")
	for _, wait := range []time.Duration{time.Hour, time.Minute} {
		msg.SetContext(delay.WithContext(context.WithValue(t.Context(), tenantKey{}, "acme"), delay.For(wait)))
		publish(t, db, outbox, "orders", msg)
		got := <-published
		if got.Metadata[delay.DelayedForKey] != wait.String() || got.Context().Value(tenantKey{}) != "acme" {
			t.Errorf("delay %v: metadata %v, tenant %v", wait, got.Metadata, got.Context().Value(tenantKey{}))
		}
	}
}

func TestRefusalsAreSafeToLog(t *testing.T) {
	t.Parallel()
	db, logger := testdb.Open(t, testdb.SQLite), logs.NewRecorder()
	outbox := deduplicator.NewOutbox(open(t, db), &broker{do: func(_ string, msg *message.Message) error {
		if msg.UUID == "typed nil" {
			return (*ordering.PublishError)(nil)
		}
		return errors.New("refused " + msg.UUID)
	}}, deduplicator.OutboxLogger(logger))
	publish(t, db, outbox, "two\nlines", newMessage(strings.Repeat("forged line\n", 10_000), "7"), newMessage("typed nil", "8"))
	run(t, outbox)
	await(t, db, 2, "SELECT COUNT(*) FROM output_messages WHERE attempts > 0")
	for _, entry := range logger.Errors()[:2] {
		line := fmt.Sprint(entry.Err, entry.Fields)
		if len(line) > 2000 || strings.Contains(line, "\n") {
			t.Errorf("logged %d bytes: %.100q", len(line), line)
		}
	}
}
