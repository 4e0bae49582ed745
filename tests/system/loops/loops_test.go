package loops_test

import (
	"database/sql"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const heartbeats = `^(INSERT INTO|UPDATE) \S*process_heartbeats`

func succeed(*message.Message) error { return nil }

func (in *instance) addOutbox() *deduplicator.Outbox {
	outbox := deduplicator.NewOutbox(in.store, publisher(func(string, *message.Message) error { return nil }))
	in.router.AddPlugin(outbox.Plugin)
	return outbox
}

func (in *instance) addHandlerUnderPlugin(handler message.NoPublishHandlerFunc) {
	in.router.AddPlugin(middleware.Deduplicate(in.store, eventID, middleware.KeepOrder(orderID), middleware.Concurrency(16)))
	in.router.AddConsumerHandler("billing", "orders", in.broker, handler)
}

// wantLineEachMinute waits for almost three minutes. It wants three lines with the cause that begin with msg.
func (in *instance) wantLineEachMinute(msg string, cause error) history {
	in.t.Helper()
	time.Sleep(170 * time.Second)
	h := in.takeHistory()
	matching := slices.DeleteFunc(h.linesWith(cause), func(l line) bool { return !strings.HasPrefix(l.msg, msg) })
	require.Equal(in.t, 3, len(matching), "the log begins with %v", h.lines[:min(10, len(h.lines))])
	return h
}

func TestOutboxLogsWhyItsHeartbeatsFail(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		in := newInstance(t, db)
		outbox := in.addOutbox()
		in.run()
		in.setFault(failing(heartbeats, errDiskFull))
		require.NoError(t, outbox.SharedPublisher().Publish("invoices", event("a", 1)))

		logged := in.wantLineEachMinute("Instance can't reach its database", errDiskFull).lines
		require.Len(t, logged, 3, "no line may advise the plugin, which is there")
	})
}

func TestIdleHandlerLogsWhyALoopFails(t *testing.T) {
	t.Parallel()
	for want, statements := range map[string]string{
		"Instance stands aside":                  heartbeats,
		"Can't read held messages":               `held_messages`,
		"Can't read which handlers are paused":   `handler_controls`,
		"Can't read stored outputs":              `output_messages`,
		"Can't move scheduled messages":          `scheduled_messages`,
		"Can't read whether all stored messages": `held_messages`,
	} {
		t.Run(want, func(t *testing.T) {
			virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
				in := newInstance(t, db)
				in.addHandlerUnderPlugin(succeed)
				in.run()
				in.setFault(failing(statements, errDenied))
				in.wantLineEachMinute(want, errDenied)
			})
		})
	}
}

// On SQLite, a running handler blocks heartbeats, so their failures do not make the instance stand aside.
func TestBusyHandlerExcusesOnlyHeartbeatsThatWait(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		in := newInstance(t, db)
		in.addHandlerUnderPlugin(func(*message.Message) error { time.Sleep(4 * time.Minute); return nil })
		in.run()
		in.broker.Add(0, event("a", 1))
		time.Sleep(time.Minute)
		require.NotContains(t, fmt.Sprint(in.takeHistory().lines), "reach its database")

		in.setFault(failing(heartbeats+`|^INSERT INTO \S*handler_reports`, errDenied))
		in.wantLineEachMinute("Instance can't reach its database", errDenied)
		time.Sleep(time.Minute) // The handler returns.
	})
}

func TestLongWriteOnSQLiteIsNoOutageOfTheOutbox(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		in := newInstance(t, db)
		in.addOutbox()
		in.run()
		writer := testdb.Must(db.Begin())(t)
		time.Sleep(12 * time.Second)
		require.NoError(t, writer.Commit())
		time.Sleep(time.Minute)
		require.Empty(t, in.takeHistory().lines)
	})
}

func TestEachReasonWhyMessagesCannotBeHeldIsLoggedOnceAMinute(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		const holding = `^INSERT INTO \S*held_messages`
		in := newInstance(t, db)
		in.addHandlerUnderPlugin(func(*message.Message) error { return middleware.Permanent(errPlanned) })
		in.run()
		in.setFault(failing(holding, errDenied))
		for order := range 16 {
			in.broker.Add(0, event(fmt.Sprint(order), 1))
		}
		time.Sleep(10 * time.Second)
		require.Len(t, in.takeHistory().linesWith(errDenied), 1)

		in.setFault(failing(holding, errDiskFull))
		in.wantLineEachMinute("Message can't be held yet", errDiskFull)
	})
}

func TestFilteredHeldMessageLogsWhyItCannotBeDeleted(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		var isFiltered atomic.Bool
		in := newInstance(t, db)
		in.addHandlerUnderPlugin(succeed)
		in.router.AddMiddleware(func(message.HandlerFunc) message.HandlerFunc {
			return func(*message.Message) ([]*message.Message, error) {
				if isFiltered.Load() {
					return nil, nil
				}
				return nil, errPlanned
			}
		})
		in.run()
		in.broker.Add(0, event("a", 1))
		testdb.Await(t, db, 1, "SELECT COUNT(*) FROM held_messages")

		in.setFault(failing(`^DELETE FROM \S*held_messages`, errDiskFull))
		isFiltered.Store(true)
		in.wantLineEachMinute("Message waits", errDiskFull)
	})
}

func TestShutdownDoesNotSpinOnAnOutputWhoseRewriteFails(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		in := newInstance(t, db)
		refusing := publisher(func(string, *message.Message) error { return errPlanned })
		in.router.AddPlugin(middleware.Deduplicate(in.store, eventID, middleware.AnyOrder()))
		in.router.AddMiddleware(signOutputs)
		in.router.AddHandler("billing", "orders", in.broker, "invoices", refusing,
			func(msg *message.Message) ([]*message.Message, error) { return []*message.Message{msg.Copy()}, nil })
		in.run()
		in.setFault(failing(`^UPDATE \S*output_messages`, errDiskFull))
		in.broker.Add(0, event("a", 1))
		time.Sleep(9 * time.Second) // The output's reservation runs out.
		require.Contains(t, fmt.Sprint(in.takeHistory().lines), "Can't store what a middleware changed")

		in.stop()
		checkNoSpin(t, in.takeHistory(), 10)
	})
}
