package outbox_test

import (
	"context"
	"database/sql"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func runUntilStopped(t *testing.T, outbox *deduplicator.Outbox) (stop func()) {
	stop = async.Background(t.Context(), func(ctx context.Context) {
		if err := outbox.Run(ctx); err != nil {
			t.Error(err)
		}
	})
	time.Sleep(time.Second)
	return stop
}

func TestLastPassPublishesWhatWasJustCommitted(t *testing.T) {
	t.Parallel()
	for name, startOther := range map[string]func(*testing.T, *sql.DB){
		"alone":                   func(*testing.T, *sql.DB) {},
		"beside a leader":         func(t *testing.T, db *sql.DB) { newPeer(t, db, false).start(t) },
		"beside a cut-off leader": func(t *testing.T, db *sql.DB) { newPeer(t, db, true).start(t) },
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, db *sql.DB) {
				startOther(t, db)
				p := newPeer(t, db, false)
				stop := runUntilStopped(t, p.Outbox)
				storeOutputs(t, db, p, "orders", 5)
				stop()
				wantEmptyWithin(t, db, 0)
				if name == "beside a leader" && len(p.broker.has()) > 0 {
					t.Error("the instance competed with a leader that works")
				}
			})
		})
	}
}

func TestLastPassIsBounded(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, db *sql.DB) {
		p := newPeer(t, db, false)
		p.broker.do = func(string, *message.Message) error {
			time.Sleep(time.Minute)
			return errRefused
		}
		stop := runUntilStopped(t, p.Outbox)
		storeOutputs(t, db, p, "orders", 1)
		time.Sleep(time.Second)
		closing := time.Now()
		stop()
		if took := time.Since(closing); took > 4*time.Second {
			t.Errorf("the shutdown took %v", took)
		}
		time.Sleep(time.Minute)
		testdb.Want(t, db, 1, "SELECT COUNT(*) FROM output_messages")
	})
}

func TestLastPassSkipsGoChannel(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, db *sql.DB) {
		outbox := deduplicator.NewOutbox(open(t, db), gochannel.NewGoChannel(gochannel.Config{}, nil))
		stop := runUntilStopped(t, outbox)
		time.Sleep(time.Millisecond) // The relay is between two polls.
		fill(t, db, "outbox", "orders", "''", 1)
		stop()
		testdb.Want(t, db, 1, "SELECT COUNT(*) FROM output_messages")
	})
}

// closingBroker refuses messages after Close.
type closingBroker struct {
	broker
	closed atomic.Bool
}

func (b *closingBroker) Publish(topic string, messages ...*message.Message) error {
	if b.closed.Load() {
		return ordering.ErrClosed
	}
	return b.broker.Publish(topic, messages...)
}

func (b *closingBroker) Close() error {
	b.closed.Store(true)
	return nil
}

// The handler is still running when the Router closes, and the Router closes the publisher that it shares.
func TestRouterClosesAroundTheLastPass(t *testing.T) {
	t.Parallel()
	testdb.On(t, []testdb.Driver{testdb.SQLite}, func(t *testing.T, database *testdb.Database) {
		store, shared := open(t, database.Open(t)), &closingBroker{}
		outbox := deduplicator.NewOutbox(store, shared)
		router, in := newRouter(t, store)
		router.AddPlugin(outbox.Plugin)
		running := make(chan struct{})
		router.AddHandler("stock", "in", in, "out", shared, func(msg *message.Message) ([]*message.Message, error) {
			close(running)
			time.Sleep(300 * time.Millisecond) // A last pass that does not wait is over by now.
			return nil, outbox.Publish(msg.Context(), middleware.Tx(msg.Context()), "orders", newMessage("stored", "a"))
		})
		stop := routers.Run(t, router)
		noError(t, in.Publish("in", message.NewMessage("1", nil)))
		<-running
		stop()
		if got := shared.has(); !slices.Equal(got, []string{"stored"}) {
			t.Errorf("published %v", got)
		}
	})
}

func TestHandlerMakesALastPass(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, db *sql.DB) {
		router, in := newRouter(t, open(t, db))
		router.AddHandler("stock", "in", in, "out", &closingBroker{}, echo)
		stop := routers.Run(t, router)
		time.Sleep(1500 * time.Millisecond)
		fill(t, db, "stock", "out", "''", 3)
		exec(t, db, "UPDATE output_messages SET due_at = "+sqldb.SQLite.Now())
		stop()
		wantEmptyWithin(t, db, 0)
	})
}

func TestShortLivedInstanceDeletesOldKeys(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, db *sql.DB) {
		router, in := newRouter(t, open(t, db, deduplicator.Retention(time.Hour)))
		exec(t, db, "INSERT INTO processed_messages (processed_at, consumer_name, message_key) VALUES ('1999-01-01', 'stock', 'old')")
		router.AddHandler("stock", "in", in, "out", &broker{}, echo)
		routers.Run(t, router)
		time.Sleep(time.Second)
		testdb.Want(t, db, 0, "SELECT COUNT(*) FROM processed_messages")
	})
}
