// Package app is the skeleton of a service that uses the plugin through its public API: a store, a table of effects
// and a captured log.
package app

import (
	"database/sql"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// The extractors for an [Event].
var (
	Key    = deduplicator.FromMetadata("event_id")
	Entity = ordering.FromMetadata("entity")
	Number = ordering.VersionFromMetadata("number")
)

// Event returns an entity's event with the given number. Every call gives it the same key and a new UUID.
func Event(entity string, number int) *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), []byte("{}"))
	msg.Metadata.Set("event_id", fmt.Sprint(entity, "/", number))
	msg.Metadata.Set("entity", entity)
	msg.Metadata.Set("number", fmt.Sprint(number))
	return msg
}

// App is the state that the instances of a service share.
type App struct {
	DB     *sql.DB
	Store  *deduplicator.Store
	Logger watermill.LoggerAdapter

	log logBuffer
}

// New creates the tables in database. If the test fails, it prints the end of the log.
func New(t *testing.T, database *testdb.Database, options ...deduplicator.Option) *App {
	t.Helper()
	a := &App{DB: database.Open(t)}
	a.Store = teststore.Open(t, a.DB, options...)
	a.Logger = watermill.NewSlogLogger(slog.New(slog.NewTextHandler(&a.log, nil)))
	t.Cleanup(func() {
		if log := a.Log(); t.Failed() {
			t.Log(log[max(0, len(log)-3000):])
		}
	})

	serial := "serial"
	if database.Driver.Dialect == sqldb.SQLite {
		serial = "integer"
	}
	testdb.Exec(t, a.DB, "CREATE TABLE effects (id "+serial+" PRIMARY KEY, entity varchar(100), number bigint)")
	return a
}

// Router returns a router with the given plugins.
func (a *App) Router(t *testing.T, plugins ...message.RouterPlugin) *message.Router {
	t.Helper()
	router := testdb.Must(message.NewRouter(message.RouterConfig{}, a.Logger))(t)
	router.AddPlugin(plugins...)
	return router
}

// Plugin returns the plugin for messages made by [Event]. It keeps no order unless an option asks for one.
func (a *App) Plugin(options ...middleware.PluginOption) message.RouterPlugin {
	return middleware.Deduplicate(a.Store, Key, append(slices.Clip(options), middleware.AnyOrder())...)
}

// Bind rewrites the question marks in query to the database's placeholders.
func (a *App) Bind(query string) string { return core.StoreOf(a.Store).Database().Bind(query) }

// Insert writes one effect.
func (a *App) Insert(tx *sql.Tx, entity string, number int64) error {
	_, err := tx.Exec(a.Bind("INSERT INTO effects (entity, number) VALUES (?, ?)"), entity, number)
	return err
}

// Write writes the effect of an [Event] in tx.
func (a *App) Write(tx *sql.Tx, msg *message.Message) error {
	number, err := Number(msg)
	if err != nil {
		return err
	}
	return a.Insert(tx, msg.Metadata.Get("entity"), number)
}

// Handle is a handler that writes the effect of an [Event] in the plugin's transaction.
func (a *App) Handle(msg *message.Message) error { return a.Write(middleware.Tx(msg.Context()), msg) }

// Effects returns the numbers of an entity's committed effects, in the order of writing.
func (a *App) Effects(t *testing.T, entity string) []int {
	t.Helper()
	rows := testdb.Must(a.DB.Query(a.Bind("SELECT number FROM effects WHERE entity = ? ORDER BY id"), entity))(t)
	defer rows.Close()
	var numbers []int
	for rows.Next() {
		var number int
		require.NoError(t, rows.Scan(&number))
		numbers = append(numbers, number)
	}
	require.NoError(t, rows.Err())
	return numbers
}

// AwaitHeld waits until exactly count messages are held.
func (a *App) AwaitHeld(t *testing.T, count int) {
	t.Helper()
	testdb.Await(t, a.DB, count, "SELECT count(*) FROM held_messages")
}

// Operate applies an operator's action to the messages that are held as permanent failures.
func (a *App) Operate(t *testing.T, action operate.Action) {
	t.Helper()
	plan := testdb.Must(operate.Preview(t.Context(), a.Store, action, operate.Filter{Reason: deduplicator.Permanent}))(t)
	_, _, err := operate.Do(t.Context(), a.Store, plan, "test", "the cause is known")
	require.NoError(t, err)
}

// Log returns everything that was logged at level info or above.
func (a *App) Log() string {
	a.log.mu.Lock()
	defer a.log.mu.Unlock()
	return a.log.text.String()
}

// Await polls condition until it is true, and fails the test if that takes two minutes.
func Await(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(2 * time.Minute); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting for %s", what)
		}
	}
}

type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *logBuffer) Write(line []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(line)
}
