package failover_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/standby"
)

const replayedKey = "replayed"

// beginReplay starts a handler and sends it so many duplicates that it looks the next key up. Deliver returns when its
// message is acked.
func beginReplay(t *testing.T, store *deduplicator.Store) (deliver func(key string) error) {
	t.Helper()
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router, quiet := message.NewDefaultRouter(nil), middleware.Logger(watermill.NopLogger{})
	router.AddMiddleware(must(middleware.NewDeduplication(store, deduplicator.FromUUID(), quiet))(t))
	router.AddConsumerHandler("stock", "orders", broker, func(*message.Message) error { return nil })
	routers.Run(t, router)
	deliver = func(key string) error { // Other goroutines call it too, so it must not end the test.
		result := make(chan error, 1)
		go func() { result <- broker.Publish("orders", message.NewMessage(key, nil)) }()
		select {
		case err := <-result:
			return err
		case <-time.After(patience):
			return fmt.Errorf("timed out waiting for the ack of message %q", key)
		}
	}
	await(t, "a look-up that finds a duplicate", func() bool { // The reload that ends a stall may still be under way.
		require.NoError(t, deliver(replayedKey))
		return core.StoreOf(store).IsDuplicate(t.Context(), claimOf(replayedKey))
	})
	for range 20 {
		require.NoError(t, deliver(replayedKey))
	}
	return deliver
}

// splitter stands in for a proxy that sends reads to a replica. Its pool must keep no idle connections.
type splitter struct {
	driver.Connector
	replica       driver.Connector
	nextToReplica atomic.Bool
}

func (s *splitter) Connect(ctx context.Context) (driver.Conn, error) {
	if s.nextToReplica.Swap(false) {
		return s.replica.Connect(ctx)
	}
	return s.Connector.Connect(ctx)
}

func TestReplayRunsAReleasedKeyThatALaggingReplicaStillHas(t *testing.T) {
	t.Parallel()
	pair := standby.New(t, standby.Asynchronous)
	proxy := &splitter{Connector: sqlhook.Borrow(pair.Primary), replica: sqlhook.Borrow(pair.Standby)}
	db := sql.OpenDB(sqlhook.Wrap(proxy, func(context.Context, sqlhook.Event) error { return nil })) // Borrow needs Wrap.
	t.Cleanup(func() { _ = db.Close() })
	db.SetMaxIdleConns(0)
	store := must(deduplicator.Open(t.Context(), db))(t)
	deliver := beginReplay(t, store)
	pair.AwaitReplay()
	pair.Cut()
	testdb.Exec(t, pair.Primary, "DELETE FROM processed_messages")
	testdb.Want(t, pair.Standby, 1, "SELECT COUNT(*) FROM processed_messages")

	proxy.nextToReplica.Store(true)
	_, err := core.StoreOf(store).Duplicates(t.Context(), []core.Claim{claimOf(replayedKey)})
	require.ErrorContains(t, err, "read-only", "a group's look-up")

	proxy.nextToReplica.Store(true)
	require.NoError(t, deliver(replayedKey))
	testdb.Want(t, pair.Primary, 1, "SELECT COUNT(*) FROM processed_messages")
}
