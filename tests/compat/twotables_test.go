package compat_test

import (
	"bufio"
	"context"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// The last release starts without MinimalTables. It adds the other tables and holds a message, beside today's
// middleware.
func TestReleaseCompletesAStoreWithTwoTables(t *testing.T) {
	t.Parallel()
	source := sharedSource(t, baseline.Last)
	replaceDir(t, filepath.Join(source, "tests/holder"), "testdata/holder")
	buildProgram(t, source, "-o", "holder", "./tests/holder")

	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		ctx, db := t.Context(), database.Open(t)
		testdb.Exec(t, db, "CREATE TABLE effects (n integer)")
		now := func(*message.Message) (time.Time, error) { return time.Now(), nil }
		store := teststore.Open(t, db, deduplicator.MinimalTables(), deduplicator.Retention(time.Hour, now))
		send := runPlainService(t, store)
		send("first", "1")

		limit, cancel := context.WithTimeout(ctx, 5*time.Minute)
		defer cancel()
		holder := exec.CommandContext(limit, filepath.Join(source, "holder"), database.Driver.Name, database.DSN)
		holder.Stderr = t.Output()
		input, output := testdb.Must(holder.StdinPipe())(t), testdb.Must(holder.StdoutPipe())(t)
		require.NoError(t, holder.Start())
		require.True(t, bufio.NewScanner(output).Scan(), "the release has ended early, or holds no message in time")

		testdb.Exec(t, db, "UPDATE processed_messages SET processed_at = "+core.StoreOf(store).Database().Dialect.FromNow(-24*time.Hour))
		require.EqualValues(t, 1, testdb.Must(store.Clean(ctx, "stock"))(t))
		testdb.Want(t, db, 1, "SELECT COUNT(*) FROM processed_messages WHERE message_key = 'second'")
		require.ErrorIs(t, deduplicator.ForgetEntity(ctx, store, "stock", "a"), deduplicator.ErrEntityHeld)
		send("second", "2")
		send("second", "2")
		testdb.Want(t, db, 2, "SELECT COUNT(*) FROM effects")
		testdb.Want(t, db, 0, "SELECT COUNT(*) FROM held_messages")

		require.NoError(t, input.Close())
		require.NoError(t, holder.Wait(), "waiting for the release to exit")
	})
}

// runPlainService returns a function that sends an event of the order "a", and waits for its ack.
func runPlainService(t *testing.T, store *deduplicator.Store) (send func(id, version string)) {
	bus := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router := message.NewDefaultRouter(nil)
	router.AddMiddleware(testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID(),
		middleware.RejectStale(ordering.FromMetadata("order"), ordering.VersionFromMetadata("version"))))(t))
	router.AddConsumerHandler("stock", "orders", bus, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO effects VALUES (1)")
		return err
	})
	routers.Run(t, router)
	return func(id, version string) {
		msg := message.NewMessage(id, nil)
		msg.Metadata = message.Metadata{"order": "a", "version": version}
		wait.Publish(t, bus, "orders", msg)
	}
}
