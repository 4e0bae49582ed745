package outbox_test

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
)

// handoffRig plays the engine and the Router around a handler's outbox.
type handoffRig struct {
	t      *testing.T
	db     *sql.DB
	store  *deduplicator.Store
	outbox *outbox.Outbox
	logger *logs.Recorder
	broker *broker // It records payloads in place of UUIDs.
	down   atomic.Bool
	calls  atomic.Int32
}

func newHandoffRig(t *testing.T, db *sql.DB) *handoffRig {
	r := &handoffRig{t: t, db: db, store: openStore(t, db), logger: logs.NewRecorder()}
	r.broker = &broker{do: func(_ string, msg *message.Message) error {
		r.calls.Add(1)
		if r.down.Load() {
			return errRefused
		}
		msg.UUID = string(msg.Payload)
		return nil
	}}
	r.outbox = outbox.New(core.StoreOf(r.store), "outbox", r.broker, r.logger)
	t.Cleanup(r.outbox.Wait)
	return r
}

// commitOutputs stores the outputs of one transaction. Each argument lists those of one message, such as "a1 b1", where the
// letter is the entity.
func (r *handoffRig) commitOutputs(messages ...string) []*outbox.Handoff {
	var outputs []outbox.Output
	for id := range strings.FieldsSeq(strings.Join(messages, " ")) {
		outputs = append(outputs, outbox.Output{Entity: id[:1], Topic: "out", Message: message.NewMessage(id, []byte(id))})
	}
	ctx := r.t.Context()
	noError(r.t, sqldb.Retry(ctx, time.Minute, func() error { // On SQLite the outbox's own writes can get in the way.
		return sqldb.InTx(ctx, r.db, nil, func(tx *sql.Tx) error { return r.outbox.Store(ctx, tx, outputs) })
	}))
	perMessage := make([][]outbox.Output, len(messages))
	for i, ids := range messages {
		n := len(strings.Fields(ids))
		perMessage[i], outputs = outputs[:n], outputs[n:]
	}
	return r.outbox.Handoff(ctx, perMessage)
}

type transform func([]*message.Message) []*message.Message

func unchanged(messages []*message.Message) []*message.Message { return messages }

func encryptInPlace(messages []*message.Message) []*message.Message {
	for _, msg := range messages {
		copy(msg.Payload, bytes.ToUpper(msg.Payload))
	}
	return messages
}

// publishThrough passes a message's outputs through a middleware, and publishes them as the Router does.
func (r *handoffRig) publishThrough(h *outbox.Handoff, middleware transform) {
	messages := middleware(h.Messages())
	h.Returned(messages)
	if err := r.outbox.Intercept().Publish("out", messages...); err != nil {
		r.t.Error(err)
	}
	h.Finish(r.t.Context())
}

// wantAfterRelay lets another instance relay what is left, and checks all that was published.
func (r *handoffRig) wantAfterRelay(want string) {
	r.t.Helper()
	r.outbox.Wait()
	r.down.Store(false)
	if count(r.t, r.db, "SELECT COUNT(*) FROM output_messages") > 0 {
		startRelay(r.t, deduplicator.NewOutbox(r.store, r.broker))
	}
	await(r.t, r.db, 0, "SELECT COUNT(*) FROM output_messages")
	if got := strings.Join(r.broker.publishedUUIDs(), " "); got != want {
		r.t.Errorf("published %q, want %q", got, want)
	}
}

func TestOutputsAreResentAsTheMiddlewaresReturnedThem(t *testing.T) {
	t.Parallel()
	replaceWith := func(payloads ...string) transform {
		return func([]*message.Message) (messages []*message.Message) {
			for _, payload := range payloads {
				messages = append(messages, message.NewMessage(watermill.NewUUID(), []byte(payload)))
			}
			return messages
		}
	}
	for name, c := range map[string]struct {
		middleware transform
		want       string
		warnings   int
	}{
		"unchanged":   {unchanged, "a1 a2", 0},
		"in place":    {encryptInPlace, "A1 A2", 1},
		"replaced":    {replaceWith("x", "y"), "x y", 1},
		"split":       {replaceWith("x", "y", "z"), "x y z", 1},
		"merged":      {replaceWith("x"), "x", 1},
		"all dropped": {replaceWith(), "", 1},
		"dropped":     {func(m []*message.Message) []*message.Message { return m[1:] }, "a2", 1},
	} {
		for _, down := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/refused=%v", name, down), func(t *testing.T) {
				t.Parallel()
				r := newHandoffRig(t, testdb.Open(t, testdb.SQLite))
				r.down.Store(down)
				r.publishThrough(r.commitOutputs("a1 a2")[0], c.middleware)
				r.wantAfterRelay(c.want)
				if got := strings.Count(fmt.Sprint(r.logger.Errors()), "Check the handler's"); got != c.warnings {
					t.Errorf("%d warnings, want %d", got, c.warnings)
				}
			})
		}
	}
}

func TestQueuedOutputsPassTheMiddlewares(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		r := newHandoffRig(t, db)
		const noOutputs = ""
		batch := r.commitOutputs("a1", noOutputs, "a2")
		r.down.Store(true)
		r.publishThrough(batch[0], encryptInPlace)
		r.down.Store(false)
		for _, h := range slices.Concat(batch[1:], r.commitOutputs("a3 b1"), r.commitOutputs("a4 a5 a6")) {
			r.publishThrough(h, encryptInPlace)
		}
		r.wantAfterRelay("B1 A1 A2 A3 A4 A5 A6")
	})
}

func TestConcurrentHandoffsKeepTheOrder(t *testing.T) {
	t.Parallel()
	r := newHandoffRig(t, testdb.Open(t, testdb.SQLite))
	const ids = "a1 a2 a3 a4 a5 a6 a7 a8 a9"
	var router sync.WaitGroup
	for _, h := range slices.Backward(r.commitOutputs(strings.Fields(ids)...)) {
		router.Go(func() { r.publishThrough(h, unchanged) })
	}
	router.Wait()
	r.wantAfterRelay(ids)
}

func TestAbandonedHandoffIsPublishedOnce(t *testing.T) {
	t.Parallel()
	r := newHandoffRig(t, testdb.Open(t, testdb.SQLite))
	handoffs := r.commitOutputs("a1", "a2")
	handoffs[0].Finish(t.Context())
	r.publishThrough(handoffs[1], unchanged)
	r.publishThrough(handoffs[0], unchanged)
	r.wantAfterRelay("a1 a2")
}

func TestSlowMiddlewareKeepsItsReservation(t *testing.T) {
	t.Parallel()
	r := newHandoffRig(t, testdb.Open(t, testdb.SQLite))
	h := r.commitOutputs("a1")[0]
	exec(t, r.db, "UPDATE output_messages SET due_at = stored_at")
	await(t, r.db, 1, "SELECT COUNT(*) FROM output_messages WHERE due_at > stored_at")
	r.publishThrough(h, encryptInPlace)
	r.wantAfterRelay("A1")
}

func TestChangeIsStoredAfterTheDatabaseRecovers(t *testing.T) {
	t.Parallel()
	var attempts atomic.Int32
	r := newHandoffRig(t, testdb.Hook(t, testdb.Open(t, testdb.SQLite), func(_ context.Context, e sqlhook.Event) error {
		if e.Step == sqlhook.Statement && strings.Contains(e.Query, "SET uuid") && attempts.Add(1) <= 2 {
			return errors.New("the server is read-only")
		}
		return nil
	}))
	r.down.Store(true)
	r.publishThrough(r.commitOutputs("a1 a2")[0], encryptInPlace)
	await(t, r.db, 2, "SELECT COUNT(*) FROM output_messages WHERE hex(payload) LIKE '41%'")
	require.Greater(t, attempts.Load(), int32(2), "the database has not refused the change")
	r.wantAfterRelay("A1 A2")
}

func TestHandoffsStopCallingABrokerThatIsDown(t *testing.T) {
	t.Parallel()
	r := newHandoffRig(t, testdb.Open(t, testdb.SQLite))
	r.down.Store(true)
	for _, h := range r.commitOutputs(strings.Split("abcdefghijklmnopqrstuvwxyz", "")...) {
		r.publishThrough(h, unchanged)
	}
	if calls := r.calls.Load(); calls == 0 || calls > 13 {
		t.Errorf("%d of 26 messages called the broker", calls)
	}
	r.outbox.Wait()
	testdb.Want(t, r.db, 26, "SELECT COUNT(*) FROM output_messages")
}

func TestPublishWaitsForAHangingDatabaseOnlyAfterStopAndOnlyBriefly(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		r := newHandoffRig(t, testdb.Hook(t, db, func(ctx context.Context, e sqlhook.Event) error {
			if strings.HasPrefix(e.Query, `DELETE FROM "output_messages"`) {
				<-ctx.Done()
			}
			return ctx.Err()
		}))
		timeToRoute := func(h *outbox.Handoff) time.Duration {
			began := time.Now()
			r.publishThrough(h, unchanged)
			return time.Since(began)
		}
		handoffs := r.commitOutputs("a1", "b1")
		if took := timeToRoute(handoffs[0]); took != 0 {
			t.Errorf("the publish of a running handler took %v, want no wait", took)
		}
		outbox.Stop(r.outbox)
		if took := timeToRoute(handoffs[1]); took != time.Second {
			t.Errorf("the publish of a stopped handler took %v, want a second", took)
		}
	})
}

// After Handler.Stop, the process lives on, and can still store what a middleware has changed.
func TestRewriteThatFailsAfterStopIsRetried(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		var hasFailed atomic.Bool
		writableAt := time.Now().Add(3 * time.Second)
		r := newHandoffRig(t, testdb.Hook(t, db, func(_ context.Context, e sqlhook.Event) error {
			if strings.Contains(e.Query, "SET uuid") && time.Now().Before(writableAt) {
				hasFailed.Store(true)
				return errors.New("the server is read-only")
			}
			return nil
		}))
		r.down.Store(true)
		handoff := r.commitOutputs("a1")[0]
		outbox.Stop(r.outbox)
		r.publishThrough(handoff, encryptInPlace)
		time.Sleep(time.Until(writableAt) + time.Second)
		require.True(t, hasFailed.Load(), "no rewrite has failed")
		r.wantAfterRelay("A1")
	})
}

func TestRewriteThatIsRetriedIgnoresLaterChangesToTheMiddlewaresBuffer(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		var isWritable, hasFailed atomic.Bool
		r := newHandoffRig(t, testdb.Hook(t, db, func(_ context.Context, e sqlhook.Event) error {
			if strings.Contains(e.Query, "SET uuid") && !isWritable.Load() {
				hasFailed.Store(true)
				return errors.New("the server is read-only")
			}
			return nil
		}))
		r.down.Store(true)
		buffer := []byte("A1")
		r.publishThrough(r.commitOutputs("a1")[0], func(messages []*message.Message) []*message.Message {
			messages[0].Payload = buffer
			return messages
		})
		copy(buffer, "B2")
		require.True(t, hasFailed.Load(), "no rewrite has failed")
		isWritable.Store(true)
		time.Sleep(5 * time.Second)
		r.wantAfterRelay("A1")
	})
}
