package sqlshard_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

func TestEachCauseOfFailingPollsIsLoggedOnce(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		var fault atomic.Pointer[error]
		var failures atomic.Int32
		config, log := k.config("stock"), logs.NewRecorder()
		config.DB = testdb.Hook(k, config.DB, func(context.Context, sqlhook.Event) error {
			if err := fault.Load(); err != nil {
				failures.Add(1)
				return *err
			}
			return nil
		})
		_, err := brokers.Open(sqlshard.NewSubscriber(config, log))(k).Subscribe(k.Context(), topic)
		require.NoError(k, err)

		for _, cause := range []error{
			errors.New("connection refused"),
			errors.New("password authentication failed"),
			&pgconn.PgError{Code: "55P03", Message: "canceling statement due to lock timeout"},
		} {
			fault.Store(&cause)
			failures.Store(0)
			require.Eventually(k, func() bool { return failures.Load() >= 20 }, patience, 10*time.Millisecond)
			lines := slices.DeleteFunc(log.Errors(), func(e logs.Entry) bool { return !errors.Is(e.Err, cause) })
			require.Len(k, lines, 1, cause)
		}
	})
}

// withLockTimeout returns a kit whose clients wait that many seconds for the lock of a row or a table.
func (k *kit) withLockTimeout(seconds int) *kit {
	impatient, server := *k, *k.server
	impatient.server = &server
	if k.driver.Dialect == sqldb.PostgreSQL {
		impatient.server = k.server.With(k.T, "lock_timeout", fmt.Sprint(seconds, "s"))
		return &impatient
	}
	dsn := testdb.Must(mysql.ParseDSN(server.DSN))(k.T)
	params := map[string]string{"lock_wait_timeout": strconv.Itoa(seconds), "innodb_lock_wait_timeout": strconv.Itoa(seconds)}
	maps.Copy(params, dsn.Params)
	dsn.Params = params
	server.DSN = dsn.FormatDSN()
	return &impatient
}

// lockTable keeps even readers from a table, as many forms of ALTER TABLE do.
func (k *kit) lockTable(table string) (unlock func()) {
	lock, end := "BEGIN; LOCK TABLE "+table, "ROLLBACK"
	if k.driver.Dialect == sqldb.MySQL {
		lock, end = "LOCK TABLES "+table+" WRITE", "UNLOCK TABLES"
	}
	session := testdb.Must(k.db.Conn(k.Context()))(k.T)
	testdb.Must(session.ExecContext(k.Context(), lock))(k.T)
	return func() {
		_, err := session.ExecContext(k.Context(), end)
		require.NoError(k, errors.Join(err, session.Close()))
	}
}

// The poll does not read that table, so only a turn meets the lock.
func TestLockTimeoutOnTheMessagesIsLogged(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		log := logs.NewRecorder()
		subscriber := brokers.Open(sqlshard.NewSubscriber(k.withLockTimeout(1).config("stock"), log))(k)
		require.NoError(k, k.publisher(k.config("")).Publish(topic, event("a", "1")))
		unlock := sync.OnceFunc(k.lockTable("sqlshard_messages"))
		defer unlock()
		messages, err := subscriber.Subscribe(k.Context(), topic)
		require.NoError(k, err)

		wait.Until(k, "the log line", func() bool {
			return slices.ContainsFunc(log.Errors(), func(e logs.Entry) bool { return sqldb.Locked(e.Err) })
		})
		unlock()
		require.Equal(k, []string{"1"}, k.take(messages, 1))
	})
}

func TestLockTimeoutsOfInstancesThatWaitForTheirTurnAreNotLogged(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		const instances, rounds = 3, 10
		log, handled := logs.NewRecorder(), make(chan *message.Message, shards)
		var attempts atomic.Int32
		for range instances {
			config := k.withLockTimeout(1).config("stock")
			config.DB = testdb.Hook(k, config.DB, func(_ context.Context, e sqlhook.Event) error {
				if strings.HasSuffix(e.Query, "FOR UPDATE") {
					attempts.Add(1)
				}
				return nil
			})
			messages, err := brokers.Open(sqlshard.NewSubscriber(config, log))(k).Subscribe(k.Context(), topic)
			require.NoError(k, err)
			go func() {
				for msg := range messages {
					select {
					case handled <- msg:
					case <-k.Context().Done():
						msg.Nack()
					}
				}
			}()
		}
		publisher := k.publisher(k.config(""))
		require.NoError(k, publisher.Publish(topic, event("slow", "")))
		slow := k.receive(handled)
		// While one instance has the turn, each further attempt of the others follows a lock timeout.
		wait.Until(k, "lock timeouts", func() bool { return attempts.Load() >= instances+2 })
		slow.Ack()

		for range rounds {
			for _, entity := range entities() {
				require.NoError(k, publisher.Publish(topic, series(entity, 10)...))
			}
			k.take(handled, 10*shards)
		}
		require.Empty(k, log.Errors())
	})
}
