package sqlshard_test

import (
	"context"
	"database/sql/driver"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// The database fails over between reading the acknowledged offset and deleting up to it. On the new primary, that
// offset belongs to a message that nobody has acknowledged.
func TestCleaningSparesMessagesWithReusedOffsets(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	k := &kit{T: t, driver: database.Driver, server: database, db: database.Open(t)}
	var failedOver atomic.Bool
	nextShard := make(chan struct{})
	signal := sync.OnceFunc(func() { close(nextShard) })
	config := k.config("group")
	config.DB = testdb.Hook(t, database.Open(t), func(ctx context.Context, e sqlhook.Event) error {
		switch {
		case e.Step != sqlhook.Statement:
		case strings.HasPrefix(e.Query, "DELETE FROM sqlshard_messages") && !failedOver.Swap(true):
			if _, err := k.db.ExecContext(ctx, "UPDATE sqlshard_groups SET acked_offset = 0"); err != nil {
				t.Error(err)
			}
			return driver.ErrBadConn
		case strings.Contains(e.Query, "MIN(acked_offset)") && failedOver.Load():
			signal()
		}
		return nil
	})
	messages, err := k.subscriber(config).Subscribe(t.Context(), topic)
	require.NoError(t, err)
	require.NoError(t, k.publisher(k.config(noGroup)).Publish(topic, event(entities()[0], "1")))
	k.receive(messages).Ack()
	wait.Receive(t, "the cleaning of the next shard after the failover", nextShard)
	require.Equal(t, 1, k.count("SELECT COUNT(*) FROM sqlshard_messages"))
}
