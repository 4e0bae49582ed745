package adoption_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

const unusedTxWarning = "has not used its transaction"

type txKey struct{}

// ownTx is the transaction middleware of a service without the plugin.
func ownTx(db *sql.DB) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			tx, err := db.Begin()
			if err != nil {
				return nil, err
			}
			msg.SetContext(context.WithValue(msg.Context(), txKey{}, tx))
			outputs, err := next(msg)
			if err != nil {
				return nil, errors.Join(err, tx.Rollback())
			}
			return outputs, tx.Commit()
		}
	}
}

// shareTx replaces ownTx.
func shareTx(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		ctx := msg.Context()
		msg.SetContext(context.WithValue(ctx, txKey{}, middleware.Tx(ctx)))
		return next(msg)
	}
}

// flakyHandler writes through the service's own context key. Events 1, 11, 21 and so on fail once after the write.
func flakyHandler(a *app.App) message.NoPublishHandlerFunc {
	var attempted sync.Map
	return func(msg *message.Message) error {
		if err := a.Write(msg.Context().Value(txKey{}).(*sql.Tx), msg); err != nil {
			return err
		}
		id := msg.Metadata.Get("event_id")
		if _, isRetry := attempted.LoadOrStore(id, true); !isRetry && strings.HasSuffix(id, "1") {
			return errors.New("the second statement failed")
		}
		return nil
	}
}

func TestServiceWithItsOwnTransactionMiddlewareMovesUnderLoad(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		a, q := app.New(t, database), make(queue)
		handler := flakyHandler(a)
		var oldInstances []func()
		for range 2 {
			router := a.Router(t)
			router.AddMiddleware(ownTx(database.Open(t)))
			oldInstances = append(oldInstances, q.consume(t, router, handler))
		}

		var published atomic.Int64
		var sendTwice, done atomic.Bool
		var producers sync.WaitGroup
		stopLoad := func() {
			done.Store(true)
			producers.Wait()
		}
		defer stopLoad()
		for producer := range 8 {
			producers.Go(func() {
				for number := 1; !done.Load(); number++ {
					events := []*message.Message{app.Event(fmt.Sprint(producer), number)}
					if sendTwice.Load() {
						events = append(events, events[0])
					}
					assert.NoError(t, q.Publish(anyTopic, events...))
					published.Add(1)
				}
			})
		}
		runUnderLoad := func() {
			target := published.Load() + 100
			app.Await(t, "100 more events", func() bool { return published.Load() >= target })
		}

		for _, stopOld := range oldInstances {
			runUnderLoad()
			q.consume(t, a.Router(t, a.Plugin(middleware.InTransaction(shareTx))), handler)
			runUnderLoad()
			stopOld()
		}
		sendTwice.Store(true) // Old instances had no defence against duplicates.
		runUnderLoad()
		stopLoad()

		a.AwaitHeld(t, 0)
		total := int(published.Load())
		testdb.Want(t, a.DB, total, "SELECT count(*) FROM effects")
		testdb.Want(t, a.DB, total, "SELECT count(*) FROM (SELECT DISTINCT entity, number FROM effects) events")
		require.NotContains(t, a.Log(), unusedTxWarning)
		t.Logf("%d events", total)
	})
}

func TestReportErrorsLetsAnOuterTransactionRollBack(t *testing.T) {
	t.Parallel()
	a, q := app.New(t, testdb.Create(t, testdb.PGX)), make(queue)
	router := a.Router(t, a.Plugin(middleware.ReportErrors()))
	router.AddMiddleware(ownTx(a.DB))
	handler := flakyHandler(a)
	q.consume(t, router, func(msg *message.Message) error {
		err := handler(msg)
		if msg.Metadata.Get("entity") == "invalid" {
			return middleware.Permanent(err)
		}
		return err
	})

	q.deliverNumbered(t, "retried", 1, 1)
	q.deliverNumbered(t, "invalid", 1)
	a.AwaitHeld(t, 1)
	require.Equal(t, []int{1}, a.Effects(t, "retried"))
	require.Empty(t, a.Effects(t, "invalid"))
	require.Contains(t, a.Log(), unusedTxWarning)
}

func TestUnusedTransactionIsReportedUntilItIsUsed(t *testing.T) {
	t.Parallel()
	a, q := newApp(t), make(queue)
	q.consume(t, a.Router(t, a.Plugin()), func(msg *message.Message) error {
		if msg.Metadata.Get("entity") == "ignored" {
			return nil
		}
		return a.Handle(msg)
	})
	isReported := func() bool {
		return strings.Contains(fmt.Sprint(operate.Findings(t.Context(), a.Store)), unusedTxWarning)
	}

	q.deliverNumbered(t, "ignored", 1, 2, 3)
	require.NotContains(t, a.Log(), unusedTxWarning)
	for number := range 50 {
		q.deliverNumbered(t, "ignored", number)
	}
	app.Await(t, "the finding", isReported)

	q.deliverNumbered(t, "order", 1)
	app.Await(t, "the retraction", func() bool { return !isReported() })
	require.Equal(t, 1, strings.Count(a.Log(), unusedTxWarning))
}

func TestPoisonQueueOnTheRouterCommitsNoPartialEffect(t *testing.T) {
	t.Parallel()
	a, q := newApp(t), make(queue)
	broker := gochannel.NewGoChannel(gochannel.Config{OutputChannelBuffer: 1}, nil)
	poisoned := testdb.Must(broker.Subscribe(t.Context(), "poison"))(t)

	router := a.Router(t)
	router.AddMiddleware(
		testdb.Must(watermillmw.PoisonQueue(broker, "poison"))(t),
		testdb.Must(middleware.NewDeduplication(a.Store, app.Key, middleware.Logger(a.Logger)))(t),
	)
	q.consume(t, router, func(msg *message.Message) error {
		return errors.Join(a.Handle(msg), errors.New("the second statement failed"))
	})

	q.deliverNumbered(t, "order", 1)
	app.Await(t, "the poisoned message", func() bool { return len(poisoned) == 1 })
	require.Empty(t, a.Effects(t, "order"))
	testdb.Want(t, a.DB, 0, "SELECT count(*) FROM processed_messages")
}
