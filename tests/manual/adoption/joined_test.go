package adoption_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

// The beginnings of JoinDB's warnings.
const (
	noContextWarning = "the handler writes through middleware.JoinDB without its message's context"
	unlockWarning    = "the handler releases a session's lock before its message commits"
)

// warningTitle tells a warning from the line "Message waits", which can have the same error.
const warningTitle = "Check the set-up"

var errPlanned = errors.New("planned")

// joinedService has given the result of JoinDB to its repositories.
type joinedService struct {
	*app.App // Its DB is the pool.
	queue

	database *testdb.Database
	db       *sql.DB
	router   *message.Router
	log      *logs.Recorder
}

// setUp adds deduplication to a service's router.
type setUp func(t *testing.T, s *joinedService, options ...middleware.TransactionOption)

// withMiddlewares is the README's set-up, except for Concurrency, since the queue already delivers messages in parallel.
// The options are for the deduplication.
func withMiddlewares(t *testing.T, s *joinedService, options ...middleware.TransactionOption) {
	t.Helper()
	logger := middleware.Logger(s.log)
	all := []middleware.DeduplicationOption{logger}
	for _, option := range options {
		all = append(all, option)
	}
	poison := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, watermill.NopLogger{})
	s.router.AddMiddleware(
		testdb.Must(middleware.NewFailureHandling(s.Store, poison, nil, "poison", logger))(t),
		testdb.Must(middleware.NewPartitioning(app.Entity, logger))(t),
		testdb.Must(middleware.NewDeduplication(s.Store, app.Key, all...))(t),
	)
}

func withPlugin(_ *testing.T, s *joinedService, options ...middleware.TransactionOption) {
	var all []middleware.PluginOption
	for _, option := range options {
		all = append(all, option)
	}
	s.router.AddPlugin(s.Plugin(all...))
}

func newJoinedService(
	t *testing.T, database *testdb.Database, protect setUp, options ...middleware.TransactionOption,
) *joinedService {
	t.Helper()
	s := &joinedService{App: app.New(t, database), queue: make(queue), database: database, log: logs.NewRecorder()}
	s.db = middleware.JoinDB(s.DB)
	s.router = testdb.Must(message.NewRouter(message.RouterConfig{}, s.log))(t)
	t.Cleanup(func() {
		testdb.NoError(t, s.db.Close())
		if t.Failed() {
			t.Log(s.log.Errors())
		}
	})
	protect(t, s, options...)
	return s
}

// entityHandler gets a message's context and entity.
type entityHandler func(ctx context.Context, entity string) error

func (s *joinedService) run(t *testing.T, handler entityHandler) {
	t.Helper()
	s.consume(t, s.router, func(msg *message.Message) error { return handler(msg.Context(), msg.Metadata.Get("entity")) })
}

// failingOnce makes the first call of handler fail after its work.
func failingOnce(handler entityHandler) entityHandler {
	var hasFailed atomic.Bool
	return func(ctx context.Context, entity string) error {
		if err := handler(ctx, entity); err != nil || hasFailed.Swap(true) {
			return err
		}
		return errPlanned
	}
}

func (s *joinedService) isPostgreSQL() bool { return s.database.Driver.Dialect != sqldb.MySQL }

// sessionLock returns the statements that take and release a lock of the session, which no other test uses.
func (s *joinedService) sessionLock() (lock, unlock string) {
	if s.isPostgreSQL() {
		return "SELECT pg_advisory_lock(hashtext(current_schema()))", "SELECT pg_advisory_unlock(hashtext(current_schema()))"
	}
	return "SELECT GET_LOCK(DATABASE(), 60)", "SELECT RELEASE_LOCK(DATABASE())"
}

const transactionLock = "SELECT pg_advisory_xact_lock(hashtext(current_schema()))"

// inOwnTx is a repository's own transaction.
func inOwnTx(ctx context.Context, db *sql.DB, work func(tx *sql.Tx) error) error {
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()
	if err := work(tx); err != nil {
		return err
	}
	return tx.Commit()
}

// errorOf drops the result of a statement.
func errorOf(_ sql.Result, err error) error { return err }

// warnings returns the logged errors that have one of the beginnings.
func (s *joinedService) warnings(beginnings ...string) (texts []string) {
	for _, entry := range s.log.Errors() {
		for _, beginning := range beginnings {
			if entry.Msg == warningTitle && strings.HasPrefix(fmt.Sprint(entry.Err), beginning) {
				texts = append(texts, entry.Err.Error())
			}
		}
	}
	return texts
}
