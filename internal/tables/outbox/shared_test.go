package outbox_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// callers is how many handlers or requests share the publisher at once.
const callers = 16

var errRolledBack = errors.New("planned")

// sharedRig is a service with a SharedPublisher. Its outbox does not run, so the table shows all that has committed.
type sharedRig struct {
	*testing.T
	observer *sql.DB
	poolSize int
	store    *deduplicator.Store
	bus      message.Publisher

	// inTx runs work in a request's own transaction, and gives it a context that has that transaction.
	inTx func(ctx context.Context, work func(context.Context) error) error
}

// onEachPool runs test on a small and a large pool of each kind. SQLite has the one connection that the manual advises.
// The subtests of one pool run in sequence, to spare the server's connections.
func onEachPool(t *testing.T, test func(r *sharedRig)) {
	t.Parallel()
	for _, size := range []int{4, 20} {
		t.Run(fmt.Sprint("pgxpool of ", size), func(t *testing.T) { test(newRigOnPGXPool(t, size)) })
		for _, driver := range testdb.Remote {
			t.Run(fmt.Sprint(driver.Name, " of ", size), func(t *testing.T) {
				database := testdb.Create(t, driver)
				test(newRigOnDB(t, database.Open(t), database.Open(t), size))
			})
		}
	}
	t.Run("sqlite", func(t *testing.T) {
		db := testdb.Open(t, testdb.SQLite)
		test(newRigOnDB(t, db, db, 1))
	})
}

func newRigOnDB(t *testing.T, pool, observer *sql.DB, size int) *sharedRig {
	pool.SetMaxOpenConns(size)
	pool.SetMaxIdleConns(size)
	r := &sharedRig{T: t, observer: observer, poolSize: size, store: openStore(t, pool)}
	r.bus = deduplicator.NewOutbox(r.store, &broker{}, deduplicator.OutboxLogger(watermill.NopLogger{})).SharedPublisher()
	r.inTx = func(ctx context.Context, work func(context.Context) error) error {
		return middleware.RunInTx(ctx, pool, sql.LevelDefault, func(ctx context.Context, _ *sql.Tx) error { return work(ctx) })
	}
	return r
}

func newRigOnPGXPool(t *testing.T, size int) *sharedRig {
	database := testdb.Create(t, testdb.PGX)
	config := must(pgxpool.ParseConfig(database.DSN))(t)
	config.MaxConns = int32(size)
	pool := must(pgxpool.NewWithConfig(t.Context(), config))(t)
	t.Cleanup(pool.Close)
	r := &sharedRig{T: t, observer: database.Open(t), poolSize: size, store: must(pgxstore.Open(t.Context(), pool))(t)}
	r.bus = deduplicator.NewOutbox(r.store, &broker{}, deduplicator.OutboxLogger(watermill.NopLogger{})).SharedPublisher()
	r.inTx = func(ctx context.Context, work func(context.Context) error) error {
		return pgx.BeginFunc(ctx, pgxstore.JoinPool(pool), func(tx pgx.Tx) error { return work(pgxstore.WithTx(ctx, tx)) })
	}
	return r
}

// outputsOf returns a caller's messages with the given names.
func outputsOf(ctx context.Context, caller int, names ...string) []*message.Message {
	messages := make([]*message.Message, len(names))
	for i, name := range names {
		messages[i] = message.NewMessageWithContext(ctx, watermill.NewUUID(), fmt.Append(nil, caller, " ", name))
	}
	return messages
}

func (r *sharedRig) publish(ctx context.Context, caller int, names ...string) error {
	return r.bus.Publish("out", outputsOf(ctx, caller, names...)...)
}

func together(n int, work func(caller int)) {
	var all sync.WaitGroup
	for caller := range n {
		all.Go(func() { work(caller) })
	}
	all.Wait()
}

// wantStored requires that each caller has stored exactly these messages, in this order. It then empties the table.
func (r *sharedRig) wantStored(names ...string) {
	r.Helper()
	rows := must(r.observer.QueryContext(r.Context(), "SELECT payload FROM output_messages ORDER BY number"))(r)
	defer rows.Close()
	stored := make([][]string, callers)
	for rows.Next() {
		var payload, name string
		var caller int
		require.NoError(r, rows.Scan(&payload))
		must(fmt.Sscan(payload, &caller, &name))(r)
		stored[caller] = append(stored[caller], name)
	}
	require.NoError(r, rows.Err())
	for caller := range callers {
		require.Equal(r, names, stored[caller], "messages of caller %d", caller)
	}
	exec(r, r.observer, "DELETE FROM output_messages")
}

// deliverTwice delivers an event for each caller twice, all at once, until it is acked.
// It returns the warnings about handlers.
func (r *sharedRig) deliverTwice(handler func(ctx context.Context, caller int) error) (warnings []string) {
	r.Helper()
	log := logs.NewRecorder()
	events := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddMiddleware(must(middleware.NewDeduplication(r.store, deduplicator.FromUUID(), middleware.Logger(log)))(r))
	run := watermill.NewShortUUID()
	for caller := range callers { // GoChannel delivers one message of a topic at a time.
		topic := strconv.Itoa(caller)
		router.AddConsumerHandler(topic, topic, events, func(msg *message.Message) error { return handler(msg.Context(), caller) })
	}
	stop := routers.Run(r, router)
	acked := make(chan error, callers)
	go together(callers, func(caller int) {
		acked <- events.Publish(strconv.Itoa(caller), message.NewMessage(run, nil), message.NewMessage(run, nil))
	})
	for range callers {
		require.NoError(r, wait.Receive(r, "the acks of message "+run+" and its duplicate", acked))
	}
	stop()
	for _, entry := range log.Errors() {
		// Other warnings are about the store. On a busy machine, it may say that messages wait for a connection.
		if warning := fmt.Sprint(entry.Err); strings.HasPrefix(warning, "the handler ") {
			warnings = append(warnings, warning)
		}
	}
	return warnings
}

func TestSharedPublisherInAHandler(t *testing.T) {
	onEachPool(t, func(r *sharedRig) {
		// Only the attempt that commits has outputs. A request beside it is no mistake of the handler's.
		var attempts [callers]atomic.Int32
		var requests sync.WaitGroup
		require.Empty(r, r.deliverTwice(func(ctx context.Context, caller int) error {
			if attempts[caller].Add(1) == 1 {
				return errors.Join(r.publish(ctx, caller, "failed"), errRolledBack)
			}
			return r.publish(ctx, caller, "a", "b", "c")
		}))
		r.wantStored("a", "b", "c")
		require.Empty(r, r.deliverTwice(func(_ context.Context, caller int) error {
			requests.Go(func() { assert.NoError(r, r.publish(r.Context(), caller, "request")) })
			return nil
		}))
		requests.Wait()
		r.wantStored("request")

		var refused atomic.Int32
		r.deliverTwice(func(ctx context.Context, caller int) error {
			middleware.AfterCommit(ctx, func() {
				if assert.ErrorIs(r, r.publish(ctx, caller, "late"), sql.ErrTxDone) {
					refused.Add(1)
				}
			})
			return nil
		})
		require.EqualValues(r, callers, refused.Load())
		r.wantStored()
	})
}

// The first attempt ignores the refusal, and the second is that of corrected code.
func TestSharedPublisherRefusesAHandlerWithoutItsContext(t *testing.T) {
	onEachPool(t, func(r *sharedRig) {
		var hasTried [callers]atomic.Bool
		warnings := r.deliverTwice(func(ctx context.Context, caller int) error {
			if hasTried[caller].Swap(true) {
				return r.publish(ctx, caller, "corrected")
			}
			assert.NoError(r, r.publish(ctx, caller, "half"))
			assert.ErrorIs(r, r.publish(context.Background(), caller, "stray"), deduplicator.ErrUnavailable)
			return nil
		})
		r.wantStored("corrected")
		require.Contains(r, strings.Join(warnings, "\n"), "SharedPublisher without its message's context")
	})
}

func TestSharedPublisherInARequest(t *testing.T) {
	onEachPool(t, func(r *sharedRig) {
		r.Run("joins the transaction in the context", func(t *testing.T) {
			together(callers, func(caller int) {
				assert.ErrorIs(t, r.inTx(t.Context(), func(ctx context.Context) error {
					assert.NoError(t, r.publish(ctx, caller, "undone"))
					return errRolledBack
				}), errRolledBack)
				assert.NoError(t, r.inTx(t.Context(), func(ctx context.Context) error { return r.publish(ctx, caller, "a", "b") }))
			})
			r.in(t).wantStored("a", "b")
		})
		r.Run("keeps the order without a transaction", func(t *testing.T) {
			together(callers, func(caller int) {
				assert.NoError(t, errors.Join(r.publish(t.Context(), caller, "a", "b", "c"), r.publish(t.Context(), caller, "d")))
			})
			r.in(t).wantStored("a", "b", "c", "d")
		})
		r.Run("stores the messages of a cancelled request", func(t *testing.T) {
			together(callers, func(caller int) {
				ctx, hangUp := context.WithCancel(t.Context())
				go hangUp()
				assert.NoError(t, r.publish(ctx, caller, "during"))
				<-ctx.Done()
				assert.NoError(t, r.publish(ctx, caller, "after"))
			})
			r.in(t).wantStored("during", "after")
		})
		r.Run("shares the fate of a cancelled transaction", func(t *testing.T) {
			together(callers, func(caller int) {
				ctx, hangUp := context.WithCancel(t.Context())
				defer hangUp()
				assert.Error(t, r.inTx(ctx, func(ctx context.Context) error {
					hangUp()
					return r.publish(ctx, caller, "abandoned")
				}))
			})
			r.in(t).wantStored()
		})
		r.Run("delays only the message that asks for it", func(t *testing.T) {
			together(callers, func(caller int) {
				later := outputsOf(delay.WithContext(t.Context(), delay.For(time.Hour)), caller, "later")
				assert.NoError(t, r.bus.Publish("out", append(later, outputsOf(t.Context(), caller, "now")...)...))
			})
			r.in(t).wantStored("now")
			testdb.Want(t, r.observer, callers, "SELECT COUNT(*) FROM scheduled_messages")
			exec(t, r.observer, "DELETE FROM scheduled_messages")
		})
		r.Run("refuses a call in which only some messages have a transaction", func(t *testing.T) {
			together(callers, func(caller int) {
				assert.NoError(t, r.inTx(t.Context(), func(ctx context.Context) error {
					err := r.bus.Publish("out", append(outputsOf(ctx, caller, "with"), outputsOf(t.Context(), caller, "without")...)...)
					assert.ErrorIs(t, err, deduplicator.ErrInvalidOption)
					assert.ErrorContains(t, err, "message 2 for topic \"out\" has no transaction")
					return nil
				}))
			})
			r.in(t).wantStored()
		})
		r.Run("stores all of a call or nothing", func(t *testing.T) {
			// The delayed message is inserted first, by a statement of its own. The database then refuses the other.
			exec(t, r.observer, "ALTER TABLE output_messages RENAME TO away")
			together(callers, func(caller int) {
				later := outputsOf(delay.WithContext(t.Context(), delay.For(time.Hour)), caller, "later")
				assert.Error(t, r.bus.Publish("out", append(later, outputsOf(t.Context(), caller, "refused")...)...))
			})
			exec(t, r.observer, "ALTER TABLE away RENAME TO output_messages")
			testdb.Want(t, r.observer, 0, "SELECT COUNT(*) FROM scheduled_messages")

			err := r.bus.Publish("out", append(outputsOf(t.Context(), 0, "first"), nil)...)
			require.ErrorContains(t, err, "message 2 for topic \"out\" is nil")
			require.NoError(t, r.bus.Publish("out"))
			r.in(t).wantStored()
		})
	})
}

// in returns the rig for a subtest.
func (r *sharedRig) in(t *testing.T) *sharedRig {
	sub := *r
	sub.T = t
	return &sub
}

// Each request has a transaction open that its context lacks, so the pool has no connection left for the messages.
func TestSharedPublisherGivesUpOnAFullPool(t *testing.T) {
	test := func(r *sharedRig) {
		var begun, answered sync.WaitGroup
		begun.Add(r.poolSize)
		answered.Add(r.poolSize)
		together(r.poolSize, func(int) {
			assert.NoError(r, r.inTx(r.Context(), func(context.Context) error {
				begun.Done()
				begun.Wait()
				err := r.publish(r.Context(), 0, "blocked")
				assert.ErrorIs(r, err, context.DeadlineExceeded)
				assert.ErrorContains(r, err, "put that in the context with middleware.WithTx or pgxstore.WithTx")
				answered.Done()
				answered.Wait()
				return nil
			}))
		})
		r.wantStored()
		together(callers, func(caller int) { assert.NoError(r, r.publish(r.Context(), caller, "afterwards")) })
		r.wantStored("afterwards")
	}
	t.Run("in virtual time", func(t *testing.T) {
		inVirtualTime(t, func(t *testing.T, db *sql.DB) { test(newRigOnDB(t, db, db, 1)) })
	})
	if need.Long() { // Each pool takes 10 s.
		t.Run("on servers", func(t *testing.T) { onEachPool(t, test) })
	}
}

func TestSharedPublisherIsRefusedWhereAMessageHasLostItsTransaction(t *testing.T) {
	t.Parallel()
	store, events := openStore(t, testdb.Open(t, testdb.SQLite)), gochannel.NewGoChannel(gochannel.Config{}, nil)
	bus := deduplicator.NewOutbox(store, events).SharedPublisher()
	_, err := middleware.NewFailureHandling(store, bus, events, "poison")
	require.ErrorIs(t, err, deduplicator.ErrInvalidOption)
	require.ErrorContains(t, err, "give the broker's publisher")

	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder()))
	router.AddHandler("echo", "in", events, "out", bus, echo)
	ctx, cancel := context.WithTimeout(t.Context(), wait.Limit())
	defer cancel()
	require.ErrorContains(t, router.Run(ctx), "pass the broker's publisher to Router.AddHandler")
}

func TestSharedPublisherOfAnOutboxWithoutAStoreSaysSo(t *testing.T) {
	t.Parallel()
	err := deduplicator.NewOutbox(nil, &broker{}).SharedPublisher().Publish("out", outputsOf(t.Context(), 0, "a")...)
	require.ErrorIs(t, err, deduplicator.ErrInvalidOption)
	require.ErrorContains(t, err, "store is nil")
}
