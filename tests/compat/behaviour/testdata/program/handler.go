package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/compat/behaviour/scenario"
)

// event is both an id and a version.
type event int64

func eventOf(payload []byte) event {
	var body struct{ Version event }
	check(json.Unmarshal(payload, &body))
	return body.Version
}

// send publishes the event, with its key, entity and version in each place where a set-up looks for them.
func (e event) send() {
	id := strconv.Itoa(int(e))
	msg := message.NewMessage("uuid-"+id, fmt.Appendf(nil, `{"Order":"order-1","Version":%[1]s,`+
		`"op":"u","after":{"tenant":"a","id":"order-1"},"source":{"table":"orders","lsn":%[1]s}}`, id))
	msg.Metadata = message.Metadata{
		"event_id": id, "order_id": "order-1", "version": id, "number": id, "account": "order-1",
		"tenant": "a", "name": "StatusChanged", "ce_specversion": "1.0", "ce_source": "shop", "ce_id": id,
		"ordering_published_at": time.Now().UTC().Format(time.RFC3339Nano),
	}
	check(publisher.Publish(job.Topic, msg))
}

var (
	faulty    atomic.Int64 // the event that meets the case's fault
	hasFailed atomic.Bool

	errFault = errors.New("the provider has refused")
)

func isFaulty(msg *message.Message) bool { return int64(eventOf(msg.Payload)) == faulty.Load() }

// A set-up may replace these.
var (
	handle             = func(msg *message.Message) error { return work(msg.Context(), middleware.Tx(msg.Context()), msg) }
	handlerMiddlewares []message.HandlerMiddleware
)

func addHandler() {
	if !job.Handler.HasOutputs() {
		router.AddConsumerHandler(scenario.Group, job.Topic, subscriber, handle).AddMiddleware(handlerMiddlewares...)
		return
	}
	router.AddHandler(scenario.Group, job.Topic, subscriber, job.Topic+scenario.Outputs, publisher,
		func(msg *message.Message) ([]*message.Message, error) {
			return []*message.Message{msg.Copy()}, handle(msg)
		}).AddMiddleware(handlerMiddlewares...)
}

func work(ctx context.Context, tx *sql.Tx, msg *message.Message) error {
	if _, err := tx.ExecContext(ctx, "INSERT INTO effects VALUES ($1)", int64(eventOf(msg.Payload))); err != nil {
		return err
	}
	if isFaulty(msg) && job.Handler == scenario.Violates {
		_, err := tx.ExecContext(ctx, "INSERT INTO effects VALUES (NULL)")
		return err
	}
	return callProvider(ctx, msg)
}

// callProvider has the faults that need no database.
func callProvider(ctx context.Context, msg *message.Message) error {
	switch {
	case !isFaulty(msg):
	case job.Handler == scenario.Fails, job.Handler == scenario.FailsOnce && !hasFailed.Swap(true):
		return errFault
	case job.Handler == scenario.Hangs:
		<-ctx.Done()
		return ctx.Err()
	}
	return nil
}

// timeout is Watermill's Timeout. It is short only where it is meant to pass, so that a slow machine fails no other attempt.
func timeout(next message.HandlerFunc) message.HandlerFunc {
	short, long := watermillmw.Timeout(job.Timeout)(next), watermillmw.Timeout(time.Minute)(next)
	return func(msg *message.Message) ([]*message.Message, error) {
		if isFaulty(msg) && (job.Handler == scenario.Hangs || job.Handler == scenario.Silence) {
			return short(msg)
		}
		return long(msg)
	}
}
