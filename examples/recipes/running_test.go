//go:build unix

package recipes

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
)

func TestMain(m *testing.M) {
	child.Main(func(settings []byte, report func(string)) error {
		var i signalledInstance
		if err := json.Unmarshal(settings, &i); err != nil {
			return err
		}
		if err := i.run(report); err != nil {
			return err
		}
		report("stopped")
		os.Exit(0)
		return nil
	})
	m.Run()
}

// signalledInstance is a child process whose handler is in its transaction when SIGTERM arrives.
type signalledInstance struct {
	DSN             string
	Plain           bool
	WatermillsRetry bool          // with Plain, instead of NewFailureHandling
	Work            time.Duration // that the handler has left when the shutdown begins
	CloseTimeout    time.Duration // of the subscriber
}

func (i signalledInstance) run(report func(string)) error {
	db, err := openPostgreSQL(i.DSN)
	if err != nil {
		return err
	}
	config := sqlshard.Config{
		DB: db, Group: "stock", Shards: shards, CloseTimeout: i.CloseTimeout, Key: orderID,
	}
	store, err1 := deduplicator.Open(context.Background(), db)
	publisher, err2 := sqlshard.NewPublisher(config, nil)
	subscriber, err3 := sqlshard.NewSubscriber(config, nil)
	if err := errors.Join(err1, err2, err3); err != nil {
		return err
	}
	outbox := deduplicator.NewOutbox(store, publisher)
	logger := shutdownLogger{began: make(chan struct{})}
	handler := func(msg *message.Message) error {
		ctx := msg.Context()
		if err := reserve(msg); err != nil {
			return err
		}
		report("handling")
		<-logger.began
		if !async.Pause(ctx, i.Work) {
			report("cancelled")
			return ctx.Err()
		}
		return outbox.Publish(ctx, middleware.Tx(ctx), "reserved", event("reserved-1", noPayload))
	}
	protect := middleware.Deduplicate(store, eventID, middleware.AnyOrder())
	if i.Plain {
		protect = func(router *message.Router) error {
			if i.WatermillsRetry {
				return addRetryAndPoisonQueue(router, store, publisher, subscriber)
			}
			addPlainMiddlewares(router, store, publisher, subscriber, reserve)
			return nil
		}
	}
	return runUntilSignal(db, publisher, logger, func(router *message.Router) {
		router.AddPlugin(protect, outbox.Plugin)
		router.AddConsumerHandler("stock", "stock", subscriber, handler)
	})
}

// shutdownLogger notices when a closing Router has cancelled its subscriptions. Router.IsClosed would block then.
type shutdownLogger struct {
	watermill.NopLogger
	began chan struct{}
}

func (l shutdownLogger) Info(text string, _ watermill.LogFields) {
	if text == "Waiting for messages" {
		close(l.began)
	}
}

// terminateWhileHandling sends the instance a message and then SIGTERM, and returns what it reported until it exited.
func (s *service) terminateWhileHandling(instance signalledInstance) []string {
	s.Helper()
	require.NoError(s, s.subscriber.SubscribeInitialize("reserved"))
	s.publish("stock", event("1", "book", "order_id", "7", "version", "1"))
	instance.DSN = s.database.DSN
	process := child.Spawn(s.T, instance)
	defer process.Kill()
	process.Await("call of the handler", func(line string) bool { return line == "handling" })
	process.Terminate()
	return process.Lines()
}

func TestSIGTERMLetsARunningHandlerCommitAckAndPublish(t *testing.T) {
	t.Parallel()
	for name, instance := range map[string]signalledInstance{
		"plugin":            {Work: time.Second},
		"plain middlewares": {Work: time.Second, Plain: true},
		"Watermill's Retry": {Work: time.Second, Plain: true, WatermillsRetry: true},
		"the plugin outwaits a shorter CloseTimeout": {Work: time.Second, CloseTimeout: time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSQLService(t, createReservations)
			require.Equal(t, []string{"handling", "stopped"}, s.terminateWhileHandling(instance))
			s.awaitValue("book", selectReservations)
			s.awaitValue("true", "SELECT MAX(acked_offset) > 0 FROM sqlshard_groups WHERE topic = 'stock'")
			s.awaitValue("1", "SELECT SUM(last_offset) FROM sqlshard_shards WHERE topic = 'reserved'")
		})
	}
}

func TestHandlerThatOutlastsTheShutdownRollsBackAndRunsOnTheNextInstance(t *testing.T) {
	t.Parallel()
	for name, watermillsRetry := range map[string]bool{"NewFailureHandling": false, "Watermill's Retry": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSQLService(t, createReservations)
			instance := signalledInstance{Plain: true, WatermillsRetry: watermillsRetry, Work: time.Hour, CloseTimeout: 100 * time.Millisecond}
			require.Equal(t, []string{"handling", "cancelled", "stopped"}, s.terminateWhileHandling(instance))
			s.awaitValue("0", "SELECT COUNT(*) FROM reservations")
			s.awaitValue("0", "SELECT SUM(last_offset) FROM sqlshard_shards WHERE topic = 'orders.stock.poison'")

			s.protect()
			s.addHandler("stock", reserve)
			s.run()
			s.awaitAcks("stock")
			s.awaitValue("book", selectReservations)
			s.awaitWarning("Concurrency has no effect: sqlshard")
		})
	}
}

func TestHandlerThatIsAddedAfterRunIsProtected(t *testing.T) {
	t.Parallel()
	inEachMode(t, func(s *service, protect protection) {
		s.exec(createReservations)
		protect(s, eventID)
		s.addHandler("stock", reserve)
		s.run()

		s.addHandler("late", reserve)
		require.NoError(s, s.router.RunHandlers(context.WithoutCancel(s.Context())))
		s.deliver("late", event("1", "book"), event("1", "book"), event("2", "pen"))
		s.awaitValue("book pen", selectReservations)
	})
}
