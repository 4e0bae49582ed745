package querylayers_test

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/avito-tech/go-transaction-manager/trm/v2"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"github.com/uptrace/bun/driver/pgdriver"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/examples/querylayers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// layer is a query layer on one kind of database.
type layer struct {
	openPool func(t *testing.T) *sql.DB
	open     opener
	isFlat   bool // A nested transaction continues the enclosing one, without a savepoint.
}

var layers = map[string]layer{
	"GORM":                   {openPool: openPGXStore, open: gormWith(gorm.Config{})},
	"GORM with PrepareStmt":  {openPool: openOn(testdb.PGX), open: gormWith(gorm.Config{PrepareStmt: true})},
	"Ent":                    {openPool: openPGXStore, open: infallible(querylayers.NewEnt), isFlat: true},
	"sqlx":                   {openPool: openPGXStore, open: infallible(querylayers.NewSQLX), isFlat: true},
	"Bun":                    {openPool: openPGDriver, open: infallible(querylayers.NewBun)},
	"sqlc":                   {openPool: openPGXStore, open: infallible(querylayers.NewSQLC), isFlat: true},
	"go-transaction-manager": {openPool: openPGXStore, open: managerWith(trm.PropagationNested)},

	"sql on PostgreSQL":       {openPool: openOn(testdb.PGX), open: sqlIn(querylayers.PostgreSQL)},
	"sql behind PgBouncer":    {openPool: openBehindPgBouncer, open: sqlIn(querylayers.PostgreSQL)},
	"sql on MariaDB or MySQL": {openPool: openOn(testdb.MySQL), open: sqlIn(querylayers.MySQL)}, // See testdb.MatrixVariable.
	"sql on SQLite":           {openPool: openSQLite, open: sqlIn(querylayers.SQLite)},
}

type opener = func(db *sql.DB) (querylayers.Stocks, error)

func infallible(open func(*sql.DB) querylayers.Stocks) opener {
	return func(db *sql.DB) (querylayers.Stocks, error) { return open(db), nil }
}

func sqlIn(dialect querylayers.Dialect) opener {
	return infallible(func(db *sql.DB) querylayers.Stocks { return querylayers.NewSQL(db, dialect) })
}

func managerWith(propagation trm.Propagation) opener {
	return infallible(func(db *sql.DB) querylayers.Stocks { return querylayers.NewTransactionManager(db, propagation) })
}

func gormWith(config gorm.Config) opener {
	config.Logger = logger.Discard
	return func(db *sql.DB) (querylayers.Stocks, error) { return querylayers.NewGORM(db, new(config)) }
}

func openOn(driver testdb.Driver) func(*testing.T) *sql.DB {
	return func(t *testing.T) *sql.DB { return testdb.Open(t, driver) }
}

func openPGXStore(t *testing.T) *sql.DB {
	return pgxstore.OpenDB(*testdb.Must(pgx.ParseConfig(testdb.Create(t, testdb.PGX).DSN))(t))
}

func openPGDriver(t *testing.T) *sql.DB {
	dsn := testdb.Create(t, testdb.PGX).DSN
	return sql.OpenDB(pgdriver.NewConnector(pgdriver.WithDSN(dsn), pgdriver.WithTimeout(time.Minute)))
}

func openBehindPgBouncer(t *testing.T) *sql.DB {
	database := testdb.Create(t, testdb.PGX).ThroughPgBouncer(t)
	database.DSN += "&default_query_exec_mode=exec"
	return database.Open(t)
}

// openSQLite takes the write lock at BEGIN. Otherwise a transaction that reads first fails if the outbox writes meanwhile.
func openSQLite(t *testing.T) *sql.DB {
	database := testdb.Create(t, testdb.SQLite)
	database.DSN = testdb.SQLiteDSN(database.Name, time.Minute) + "&_txlock=immediate"
	return database.Open(t)
}

// protection adds deduplication to a router.
type protection func(t *testing.T, router *message.Router, store *deduplicator.Store)

var protections = map[string]protection{"middleware": withMiddleware, "plugin": withPlugin}

func withMiddleware(t *testing.T, router *message.Router, store *deduplicator.Store) {
	logger := middleware.Logger(router.Logger())
	router.AddMiddleware(testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID(), logger))(t))
}

func withPlugin(_ *testing.T, router *message.Router, store *deduplicator.Store) {
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder()))
}

// service is a router with one handler, an outbox and a repository. All have only the result of JoinDB.
type service struct {
	layer
	stocks querylayers.Stocks
	pool   *sql.DB // for the test's own statements
	broker *gochannel.GoChannel
	outbox *deduplicator.Outbox
	sent   recorder // what the outbox has published
	log    *logs.Recorder

	handler atomic.Pointer[message.NoPublishHandlerFunc]
}

func startService(t *testing.T, l layer, protect protection) *service {
	s := &service{layer: l, pool: l.openPool(t), log: logs.NewRecorder()}
	s.pool.SetMaxOpenConns(testdb.PoolSize)
	testdb.Exec(t, s.pool, "CREATE TABLE stocks (product varchar(40) PRIMARY KEY, quantity bigint NOT NULL)")

	db := middleware.JoinDB(s.pool)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	s.stocks = testdb.Must(l.open(db))(t)
	store := teststore.Open(t, db)

	s.broker = gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
	s.outbox = deduplicator.NewOutbox(store, &s.sent)
	router := message.NewDefaultRouter(s.log)
	router.AddPlugin(s.outbox.Plugin)
	protect(t, router, store)
	router.AddConsumerHandler("stock", "sales", s.broker, func(msg *message.Message) error { return (*s.handler.Load())(msg) })
	routers.Run(t, router)
	return s
}

// attempt is one run of the handler.
type attempt func(ctx context.Context) error

// deliverAndWantAttempts sends a message with the test's name as its key, and returns after its ack. The handler
// must run exactly once for each of the attempts, so only the last may succeed.
func (s *service) deliverAndWantAttempts(t *testing.T, attempts ...attempt) {
	t.Helper()
	var calls atomic.Int64
	s.handler.Store(new(message.NoPublishHandlerFunc(func(msg *message.Message) error {
		call := int(calls.Add(1))
		if call > len(attempts) {
			return nil // This ends the redeliveries.
		}
		err := attempts[call-1](msg.Context())
		t.Logf("attempt %d returns %v", call, err)
		return err
	})))
	wait.Publish(t, s.broker, "sales", message.NewMessage(t.Name(), nil))
	require.EqualValues(t, len(attempts), calls.Load(), "calls of the handler")
}

// The beginnings of JoinDB's warnings.
const (
	noContextWarning = "the handler writes through middleware.JoinDB without its message's context"
	unlockWarning    = "the handler releases a session's lock before its message commits"
)

// warnings returns those that name a place in the code, as all of JoinDB's do.
func (s *service) warnings() (texts []string) {
	for _, entry := range s.log.Errors() {
		if text := fmt.Sprint(entry.Err); entry.Msg == "Check the set-up" && strings.Contains(text, ". It is at ") {
			texts = append(texts, text)
		}
	}
	return texts
}

// quantities has the rows of the table, by product.
type quantities map[string]int

// committed returns what another connection sees.
func (s *service) committed(t *testing.T) quantities {
	t.Helper()
	rows := testdb.Must(s.pool.QueryContext(t.Context(), "SELECT product, quantity FROM stocks"))(t)
	defer rows.Close()
	all := quantities{}
	for rows.Next() {
		var product string
		var quantity int
		require.NoError(t, rows.Scan(&product, &quantity))
		all[product] = quantity
	}
	require.NoError(t, rows.Err())
	return all
}

// publish stores an output in the transaction of ctx, as a cqrs bus does.
func (s *service) publish(ctx context.Context, uuid string) error {
	return s.outbox.Publisher().Publish("changes", message.NewMessageWithContext(ctx, uuid, nil))
}

// published waits until the outbox is empty, and returns the UUIDs that it has published since the last call.
func (s *service) published(t *testing.T) []string {
	t.Helper()
	testdb.Await(t, s.pool, 0, "SELECT COUNT(*) FROM output_messages")
	return s.sent.take()
}

// recorder is a publisher that keeps the UUIDs. It keeps each once, since an outbox may publish duplicates.
type recorder struct {
	mu    sync.Mutex
	uuids []string
}

func (r *recorder) Publish(_ string, messages ...*message.Message) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, msg := range messages {
		if !slices.Contains(r.uuids, msg.UUID) {
			r.uuids = append(r.uuids, msg.UUID)
		}
	}
	return nil
}

func (r *recorder) take() (uuids []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	uuids, r.uuids = r.uuids, nil
	return uuids
}

func (*recorder) Close() error { return nil }
