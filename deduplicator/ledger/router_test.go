package ledger_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// route runs a handler of one message, "order", on a protected router.
func (k *kit) route(handler message.NoPublishHandlerFunc) {
	k.Helper()
	broker := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, watermill.NopLogger{})
	router := must(message.NewRouter(message.RouterConfig{}, watermill.NopLogger{}))(k)
	router.AddPlugin(middleware.Deduplicate(k.store, deduplicator.FromUUID(), middleware.AnyOrder()))
	router.AddConsumerHandler(billing, "orders", broker, handler)
	routers.Run(k, router)
	noError(k, broker.Publish("orders", message.NewMessage("order", []byte("{}"))))
}

// A message whose effect is unknown is held at once, without another call. When a person has
// looked the effect up, the message goes on by itself, with the same key.
func TestUnknownEffectIsHeldAndResolved(t *testing.T) {
	t.Parallel()
	onOne(t, func(t *testing.T, k *kit) {
		k.provider.lose = true
		k.route(func(msg *message.Message) error {
			receipt, err := ledger.Do(msg.Context(), k.ledger, ledger.AskOperator("charge"), 100, k.provider.charge)
			if err == nil {
				_, err = middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO receipts (id) VALUES ('"+receipt+"')")
			}
			return err
		})
		must(k.storeDB.ExecContext(t.Context(), "CREATE TABLE receipts (id varchar(100) NOT NULL)"))(t)
		testdb.Await(t, k.storeDB, 1, "SELECT COUNT(*) FROM held_messages WHERE reason = 'effect_unknown'")
		k.operator()
		testdb.Await(t, k.storeDB, 1, "SELECT COUNT(*) FROM receipts")
		testdb.Await(t, k.storeDB, 0, "SELECT COUNT(*) FROM held_messages")
		calls, payments := k.provider.count()
		equal(t, "calls and payments", []int{calls, payments}, []int{1, 1})
	})
}

// A handler has two effects and returns both errors. One can be tried again, the other one needs a person, who did not learn of it.
func TestUnknownEffectBesideARefusedOne(t *testing.T) {
	t.Parallel()
	k := newKit(t, testdb.Create(t, testdb.SQLite), ledger.Lease)
	k.route(func(msg *message.Message) error {
		var errs [2]error
		for i, err := range []error{ledger.ErrNotDone, errProvider} {
			_, errs[i] = ledger.Do(msg.Context(), k.ledger, ledger.AskOperator(fmt.Sprint(i)), nil, func(context.Context, string) (int, error) { return 0, err })
		}
		return errors.Join(errs[:]...)
	})
	testdb.Await(t, k.storeDB, 1, "SELECT COUNT(*) FROM held_messages")
	testdb.Want(t, k.storeDB, 1, "SELECT COUNT(*) FROM held_messages WHERE reason = 'effect_unknown'")
}

// A provider that refuses is called again with the same key after pauses that grow, in the
// process first and then while the message is held.
func TestRefusedCallIsRepeatedWithGrowingPauses(t *testing.T) {
	t.Parallel()
	k := newKit(t, testdb.Create(t, testdb.SQLite), ledger.Lease)
	var mu sync.Mutex // guards what follows
	var calls []time.Time
	keys := map[string]bool{}
	done := make(chan struct{})
	k.route(func(msg *message.Message) error {
		_, err := ledger.Do(msg.Context(), k.ledger, ledger.AskOperator("charge"), nil, func(_ context.Context, key string) (int, error) {
			mu.Lock()
			defer mu.Unlock()
			calls, keys[key] = append(calls, time.Now()), true
			if len(calls) == 5 {
				close(done)
				return 1, nil
			}
			return 0, fmt.Errorf("%w: %w", ledger.ErrNotDone, errProvider)
		})
		return err
	})
	await(t, done)
	mu.Lock()
	defer mu.Unlock()
	equal(t, "keys", len(keys), 1)
	for i, least := range []time.Duration{50, 150, 500, 1000} { // half of each pause, because of the jitter
		if pause := calls[i+1].Sub(calls[i]); pause < least*time.Millisecond {
			t.Errorf("pause %d is %v, want at least %vms", i+1, pause, int(least))
		}
	}
}
