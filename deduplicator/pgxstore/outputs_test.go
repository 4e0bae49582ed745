package pgxstore_test

import (
	"database/sql"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// Under failure handling, the middlewares send the inserts of returned messages with the COMMIT.

// startOnMiddlewares returns the count of the handler's AfterCommit calls. Dead letters go to s, and outputs stay stored.
func (s *service) startOnMiddlewares(t *testing.T, db *sql.DB, hasFailureHandling bool, timeout time.Duration) *atomic.Int32 {
	t.Helper()
	store, router, commits := must(deduplicator.Open(t.Context(), db))(t), message.NewDefaultRouter(nil), new(atomic.Int32)
	s.broker = gochannel.NewGoChannel(gochannel.Config{}, nil)
	if hasFailureHandling {
		retry := middleware.Retry(middleware.RetryPolicy{MaxAttempts: 3, ImmediateBackoff: time.Millisecond})
		router.AddMiddleware(must(middleware.NewFailureHandling(store, s, nil, "poison", retry))(t))
	}
	outputs := middleware.Outbox(deduplicator.NewOutbox(store, s))
	router.AddMiddleware(watermillmw.Timeout(timeout), must(middleware.NewDeduplication(store, deduplicator.FromUUID(), outputs))(t))
	router.AddHandler("stock", "in", s.broker, "out", s, func(msg *message.Message) ([]*message.Message, error) {
		middleware.AfterCommit(msg.Context(), func() { commits.Add(1) })
		return s.handle(msg)
	})
	routers.Run(t, router)
	return commits
}

func TestMiddlewaresStoreOutputsWithTheEffectOrNotAtAll(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		setup, statement string
		effects          int
	}{
		"healthy":       {effects: 1},
		"another role":  {statement: "SET LOCAL ROLE pg_monitor", effects: 1},
		"constraint":    {setup: "ALTER TABLE output_messages ADD CHECK (uuid <> 'output 100 of a')"},
		"ignored error": {statement: "SELECT 1/0"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db, s := openDB(t, testdb.Create(t, testdb.PGX)), &service{statement: c.statement, outputs: 101}
			commits := s.startOnMiddlewares(t, db, true, time.Minute)
			if c.setup != "" {
				testdb.Exec(t, db, c.setup)
			}
			s.receive(t, "a")
			wait.Until(t, "a commit or a dead letter", func() bool { return int(commits.Load())+len(s.payloads()) > 0 })
			assert.Len(t, s.payloads(), 1-c.effects, "dead letters")
			testdb.Want(t, db, c.effects, "SELECT COUNT(*) FROM effects")
			testdb.Want(t, db, c.effects*s.outputs, "SELECT COUNT(*) FROM output_messages")
		})
	}
}

func TestLockedOutboxEndsEachAttemptOfTheMiddlewares(t *testing.T) {
	t.Parallel()
	for name, hasFailureHandling := range map[string]bool{"with failure handling": true, "without": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db, s := openDB(t, testdb.Create(t, testdb.PGX)), &service{outputs: 1}
			commits := s.startOnMiddlewares(t, db, hasFailureHandling, 4*time.Second)
			migration := must(db.BeginTx(t.Context(), nil))(t)
			must(migration.ExecContext(t.Context(), "LOCK TABLE output_messages IN SHARE MODE"))(t)
			s.receive(t, "a")
			wait.Until(t, "more runs than the message has attempts", func() bool { return s.calls.Load() > 3 })
			require.NoError(t, migration.Rollback())

			wait.Until(t, "the AfterCommit function", func() bool { return commits.Load() == 1 })
			assert.Empty(t, s.payloads(), "dead letters")
			testdb.Want(t, db, 1, "SELECT COUNT(*) FROM effects")
			testdb.Want(t, db, 1, "SELECT COUNT(*) FROM output_messages")
		})
	}
}
