package adoption_test

import (
	"database/sql"
	"errors"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

func TestSequenceStartsAtTheFirstNumberSeen(t *testing.T) {
	t.Parallel()
	drivers := []testdb.Driver{testdb.PGX, testdb.MySQL, testdb.MySQLFoundRows, testdb.SQLite}
	testdb.On(t, drivers, func(t *testing.T, database *testdb.Database) {
		a, q := app.New(t, database), make(queue)

		// A deploy with Sequence has held everything, since event 1 never comes.
		stop := q.consume(t, a.Router(t, a.Plugin(middleware.Sequence(app.Entity, app.Number))), a.Handle)
		q.deliverNumbered(t, "stuck", 5, 6)
		stop()

		router := a.Router(t, a.Plugin(middleware.SequenceFromFirstSeen(app.Entity, app.Number)))
		q.consume(t, router, func(msg *message.Message) error {
			if msg.Metadata.Get("event_id") == "broken" {
				return middleware.Permanent(errors.New("unknown product"))
			}
			return a.Handle(msg)
		})
		q.deliverNumbered(t, "stuck", 7)
		q.deliverNumbered(t, "midway", 41, 43, 42, 40)
		q.deliverNumbered(t, "new", 1, 3, 2)

		// A first event that fails still starts the sequence, so its correction is not taken for stale.
		broken := app.Event("corrected", 8)
		broken.Metadata.Set("event_id", "broken")
		q.send(t, broken)
		a.Operate(t, operate.Drop)
		q.deliverNumbered(t, "corrected", 9, 8)

		a.AwaitHeld(t, 0)
		require.Equal(t, []int{5, 6, 7}, a.Effects(t, "stuck"))
		require.Equal(t, []int{41, 42, 43}, a.Effects(t, "midway"))
		require.Equal(t, []int{1, 2, 3}, a.Effects(t, "new"))
		require.Equal(t, []int{8, 9}, a.Effects(t, "corrected"))
	})
}

func TestSeedingDuringRollingDeploys(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		guard      middleware.PluginOption
		isPlain    bool
		rename     *strings.Replacer
		busy, idle []int
	}{
		"RejectStale": {
			guard:  middleware.RejectStale(app.Entity, app.Number),
			rename: strings.NewReplacer(),
			busy:   []int{11, 12, 13, 14, 15, 17}, idle: []int{12},
		},
		"NewStaleRejection": {
			isPlain: true,
			rename:  strings.NewReplacer(),
			busy:    []int{11, 12, 13, 14, 15, 17}, idle: []int{12},
		},
		"Sequence": {
			guard:  middleware.Sequence(app.Entity, app.Number),
			rename: strings.NewReplacer("entity_versions", "entity_sequences", "version", "last_number"),
			busy:   []int{11, 12, 13, 14, 15, 16, 17}, idle: []int{11, 12},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
				a := app.New(t, database)
				testdb.Exec(t, a.DB, "CREATE TABLE orders (id varchar(100) PRIMARY KEY, revision bigint)")
				testdb.Exec(t, a.DB, "INSERT INTO orders VALUES ('busy', 10), ('idle', 10)")

				comment := "PostgreSQL"
				if database.Driver.Dialect == sqldb.MySQL {
					comment = "MySQL and MariaDB"
				}
				copyOne := tt.rename.Replace(documentedSQL(t, comment))
				copyAll := strings.NewReplacer("WHERE id = $1", "", "WHERE id = ?", "").Replace(copyOne)

				ownCheck := func(msg *message.Message) error { return applyIfNewer(a, middleware.Tx(msg.Context()), msg) }
				dualWrite := func(msg *message.Message) error {
					if err := ownCheck(msg); err != nil {
						return err
					}
					_, err := middleware.Tx(msg.Context()).Exec(copyOne, msg.Metadata.Get("entity"))
					return err
				}

				unguardedRouter := func() *message.Router { return a.Router(t, a.Plugin()) }
				guardedRouter := func() *message.Router { return a.Router(t, a.Plugin(tt.guard)) }
				if tt.isPlain {
					unguardedRouter = func() *message.Router { return plainRouter(t, a) }
					guardedRouter = func() *message.Router {
						return plainRouter(t, a, testdb.Must(middleware.NewStaleRejection(a.Store, app.Entity, app.Number))(t))
					}
				}

				// Each release has a queue of its own, so that the test decides which instance gets an event.
				original, copying, guarded, final := make(queue), make(queue), make(queue), make(queue)
				stopOriginal := original.consume(t, unguardedRouter(), ownCheck)
				stopCopying := copying.consume(t, unguardedRouter(), dualWrite)
				copying.deliverNumbered(t, "busy", 11)
				original.deliverNumbered(t, "busy", 12)
				stopOriginal()

				testdb.Exec(t, a.DB, copyAll)

				stopGuarded := guarded.consume(t, guardedRouter(), dualWrite)
				guarded.deliverNumbered(t, "busy", 13)
				copying.deliverNumbered(t, "busy", 14, 15)
				stopCopying()

				final.consume(t, guardedRouter(), a.Handle)
				stopGuarded()
				late := app.Event("busy", 14)
				late.Metadata.Set("event_id", "not a duplicate")
				final.send(t, late)
				final.deliverNumbered(t, "busy", 17, 16)
				final.deliverNumbered(t, "idle", 9, 12, 11)

				a.AwaitHeld(t, 0)
				require.Equal(t, tt.busy, a.Effects(t, "busy"))
				require.Equal(t, tt.idle, a.Effects(t, "idle"))
			})
		})
	}
}

// plainRouter returns a router with the plain deduplication, followed by other middlewares.
func plainRouter(t *testing.T, a *app.App, others ...message.HandlerMiddleware) *message.Router {
	t.Helper()
	router := a.Router(t)
	router.AddMiddleware(testdb.Must(middleware.NewDeduplication(a.Store, app.Key, middleware.Logger(a.Logger)))(t))
	router.AddMiddleware(others...)
	return router
}

// applyIfNewer is how the service guards against late events by itself.
func applyIfNewer(a *app.App, tx *sql.Tx, msg *message.Message) error {
	number, err := app.Number(msg)
	if err != nil {
		return err
	}
	update := a.Bind("UPDATE orders SET revision = ? WHERE id = ? AND revision < ?")
	if err := ordering.RequireApplied(tx.Exec(update, number, msg.Metadata.Get("entity"), number)); err != nil {
		return err
	}
	return a.Write(tx, msg)
}
