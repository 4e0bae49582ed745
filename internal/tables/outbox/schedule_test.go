package outbox_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/audit"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

const countScheduled = "SELECT COUNT(*) FROM scheduled_messages"

func delayedMessage(uuid, order string, until time.Time) *message.Message {
	msg := newMessage(uuid, order)
	delay.Message(msg, delay.Until(until))
	return msg
}

// makeDue lets the time of all scheduled messages come.
func makeDue(t *testing.T, db *sql.DB) {
	t.Helper()
	exec(t, db, "UPDATE scheduled_messages SET due_at = '2020-01-01 00:00:00.000000', metadata = '{}'")
}

func cancel(t *testing.T, db *sql.DB, store *deduplicator.Store, uuid string) (*sql.Tx, bool) {
	t.Helper()
	tx := must(db.BeginTx(t.Context(), nil))(t)
	t.Cleanup(func() { _ = tx.Rollback() })
	return tx, must(deduplicator.CancelScheduled(t.Context(), store, tx, uuid))(t)
}

func TestScheduledMessagesArePublishedWhenDueByAnotherProcess(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		writer := deduplicator.NewOutbox(openStore(t, db), &broker{})
		due := time.Now().Add(4 * time.Second).Truncate(time.Second)
		binary, empty := delayedMessage("\xff", strings.Repeat("long", 100), due), delayedMessage("empty", "7", due)
		empty.Payload = nil
		publish(t, db, writer, "orders",
			delayedMessage("never", "7", time.Date(9999, 12, 31, 23, 0, 0, 0, time.FixedZone("", -5*3600))),
			newMessage("now", "7"), delayedMessage("passed", "7", time.Now().Add(-time.Second)),
			delayedMessage("last", "7", due.Add(time.Second)), delayedMessage("z", "7", due), empty, binary)
		noError(t, uncommitted(t, db, writer, "orders", delayedMessage("rolled back", "7", due)).Rollback())

		b := &broker{do: func(_ string, msg *message.Message) error {
			until, _ := time.Parse(time.RFC3339, msg.Metadata[delay.DelayedUntilKey])
			published, _ := time.Parse(time.RFC3339, msg.Metadata["ordering_published_at"])
			if time.Now().Before(until) || published.Before(until.Add(-time.Second)) || until.IsZero() != (msg.UUID == "now") {
				t.Errorf("%q is published at %v with %v", msg.UUID, time.Now(), msg.Metadata)
			}
			if (msg.Payload == nil) != (msg.UUID == "empty") {
				t.Errorf("%q has the payload %q", msg.UUID, msg.Payload)
			}
			return nil
		}}
		startRelay(t, deduplicator.NewOutbox(openStore(t, db), b))
		got := slices.DeleteFunc(b.await(t, 6), func(uuid string) bool { return uuid == binary.UUID })
		if !slices.Equal(got, []string{"now", "passed", "z", "empty", "last"}) {
			t.Errorf("published %q", got)
		}
		await(t, db, 1, countScheduled)
	})
}

func TestEqualDueTimesKeepTheirOrderUnderConcurrentMoves(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		const total = 1100 // More than one transaction moves.
		store := openStore(t, db)
		var messages []*message.Message
		for i := range total {
			messages = append(messages, delayedMessage(fmt.Sprint(total-i), fmt.Sprint(i%7), time.Now().Add(time.Hour)))
		}
		publish(t, db, deduplicator.NewOutbox(store, &broker{}), "orders", messages...)
		makeDue(t, db)
		results := make(chan error, 3)
		for range 3 {
			go func() { results <- outbox.MoveDue(t.Context(), outbox.New(core.StoreOf(store), "outbox", nil, nil)) }()
		}
		for range 3 {
			noError(t, wait.Receive(t, "a move to end", results))
		}
		noError(t, outbox.MoveDue(t.Context(), outbox.New(core.StoreOf(store), "outbox", nil, nil)))
		testdb.Want(t, db, 0, countScheduled)
		testdb.Want(t, db, total, "SELECT COUNT(*) FROM output_messages")
		testdb.Want(t, db, 0, "SELECT COUNT(*) FROM output_messages a JOIN output_messages b ON a.entity = b.entity "+
			"AND a.number < b.number AND CAST(a.uuid AS decimal) < CAST(b.uuid AS decimal)")
	})
}

func TestCancellationSaysWhetherItWasInTime(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		store, b, later := openStore(t, db), &broker{}, time.Now().Add(time.Hour)
		box := deduplicator.NewOutbox(store, b)
		publish(t, db, box, "orders", delayedMessage("cancelled", "7", later), delayedMessage("kept", "7", later))
		const found, notFound = true, false
		cancelAndWant := func(uuid string, want bool, end func(*sql.Tx) error) {
			tx, inTime := cancel(t, db, store, uuid)
			if inTime != want {
				t.Errorf("cancelling %q returned %v", uuid, inTime)
			}
			noError(t, end(tx))
		}
		cancelAndWant("kept", found, (*sql.Tx).Rollback)
		cancelAndWant("cancelled", found, (*sql.Tx).Commit)
		cancelAndWant("cancelled", notFound, (*sql.Tx).Commit)
		cancelAndWant("KEPT", notFound, (*sql.Tx).Commit)
		makeDue(t, db)
		noError(t, outbox.MoveDue(t.Context(), outbox.New(core.StoreOf(store), "outbox", nil, nil)))
		cancelAndWant("kept", notFound, (*sql.Tx).Commit)
		startRelay(t, box)
		await(t, db, 0, "SELECT COUNT(*) FROM output_messages")
		if got := b.publishedUUIDs(); !slices.Equal(got, []string{"kept"}) {
			t.Errorf("published %q", got)
		}
	})
}

func TestOpenCancellationHoldsBackOnlyItsEntity(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		db := database.Open(t)
		store, b, later := openStore(t, db), &broker{}, time.Now().Add(time.Hour)
		box := deduplicator.NewOutbox(store, b)
		publish(t, db, box, "orders",
			delayedMessage("first", "7", later), delayedMessage("second", "7", later), delayedMessage("other", "8", later))
		makeDue(t, db)
		tx, _ := cancel(t, db, store, "first")
		if core.StoreOf(store).Database().Dialect != sqldb.SQLite { // There the transaction blocks all writers.
			noError(t, outbox.MoveDue(t.Context(), outbox.New(core.StoreOf(store), "outbox", nil, nil)))
			testdb.Want(t, db, 1, "SELECT COUNT(*) FROM output_messages")
		}
		noError(t, tx.Rollback())
		startRelay(t, box)
		if got := b.await(t, 3); slices.Index(got, "first") > slices.Index(got, "second") {
			t.Errorf("published %q", got)
		}
	})
}

func TestDelayedOutputOfAnEarlierReleaseIsScheduled(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		store, b := openStore(t, db), &broker{}
		publish(t, db, deduplicator.NewOutbox(store, b, deduplicator.OutboxPassDelays()), "orders",
			delayedMessage("later", "7", time.Now().Add(time.Hour)), newMessage("now", "7"))
		startRelay(t, deduplicator.NewOutbox(store, b))
		if got := b.await(t, 1); got[0] != "now" {
			t.Errorf("published %q", got)
		}
		testdb.Want(t, db, 1, countScheduled)
	})
}

func TestDueTimeIsNeverBeforeTheGivenTime(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		box := deduplicator.NewOutbox(openStore(t, db), &broker{})
		for i, c := range []struct{ until, duration, due string }{
			{"2040-01-01T10:00:05Z", "1h0m0s", "2040-01-01 10:00:06.000000"},
			{"2040-01-01T12:00:05+02:00", "", "2040-01-01 10:00:06.000000"},
			{"2040-01-01T10:00:05.000Z", "1h0m0s", "2040-01-01 10:00:05.000000"},
			{"2040-01-01T10:00:05,25Z", "", "2040-01-01 10:00:05.250000"},
			{"2040-01-01T10:00:05.123456001Z", "", "2040-01-01 10:00:05.123457"},
		} {
			msg := newMessage(fmt.Sprint(i), "7")
			msg.Metadata[delay.DelayedUntilKey], msg.Metadata[delay.DelayedForKey] = c.until, c.duration
			publish(t, db, box, "orders", msg)
			due := c.due
			if core.StoreOf(openStore(t, db)).Database().Dialect == sqldb.PostgreSQL {
				due += "+00"
			}
			testdb.Want(t, db, 1, fmt.Sprintf("%s WHERE uuid = '%d' AND due_at = '%s'", countScheduled, i, due))
		}
	})
}

// sleepUntilFraction returns when the clock is that far into a second.
func sleepUntilFraction(fraction time.Duration) {
	time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(time.Second + fraction)))
}

func TestDelayThatIsZeroOrHasPassedIsNoDelay(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, db *sql.DB) {
		box := deduplicator.NewOutbox(openStore(t, db), &broker{})
		sleepUntilFraction(500 * time.Millisecond)
		old := delay.For(time.Millisecond)
		time.Sleep(time.Second)
		for _, d := range []delay.Delay{{}, delay.For(0), delay.Until(time.Now().Add(-time.Millisecond)), old} {
			msg := newMessage("now", "7")
			delay.Message(msg, d)
			publish(t, db, box, "orders", msg)
		}
		testdb.Want(t, db, 0, countScheduled)
	})
}

// An earlier release has stored the start of the second as their due time. If the relay sent them back to the schedule,
// later messages of their entity could overtake them.
func TestMessagesThatAreScheduledAlreadyKeepTheirTime(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, db *sql.DB) {
		b := &broker{}
		box, due := deduplicator.NewOutbox(openStore(t, db), b), time.Now().Add(time.Minute).Truncate(time.Second)
		publish(t, db, box, "orders", delayedMessage("1", "7", due), delayedMessage("2", "7", due))
		exec(t, db, "UPDATE scheduled_messages SET due_at = '"+due.UTC().Format("2006-01-02 15:04:05.000000")+"'")
		startRelay(t, box)
		time.Sleep(time.Until(due) + 500*time.Millisecond)
		if got := b.publishedUUIDs(); !slices.Equal(got, []string{"1", "2"}) {
			t.Errorf("published %q", got)
		}
	})
}

func TestDelayedOutputOfAnEarlierReleaseWaitsForTheEndOfItsSecond(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, db *sql.DB) {
		store, b := openStore(t, db), &broker{}
		due := time.Now().Truncate(time.Second).Add(time.Minute + 900*time.Millisecond)
		publish(t, db, deduplicator.NewOutbox(store, b, deduplicator.OutboxPassDelays()), "orders", delayedMessage("1", "7", due))
		time.Sleep(time.Until(due) - 800*time.Millisecond)
		startRelay(t, deduplicator.NewOutbox(store, b))
		b.await(t, 1)
		if early := time.Until(due); early > 0 {
			t.Errorf("it was published %v early", early)
		}
	})
}

func TestDelayOfAMiddlewareHoldsForAnOutputThatIsQueuedOrAdded(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, db *sql.DB) {
		r := newHandoffRig(t, db)
		sleepUntilFraction(100 * time.Millisecond)
		r.down.Store(true)
		r.publishThrough(r.commitOutputs("a1")[0], unchanged)
		r.publishThrough(r.commitOutputs("a2")[0], func(messages []*message.Message) []*message.Message {
			messages = append(messages, message.NewMessage("a3", []byte("a3")))
			for _, msg := range messages {
				delay.Message(msg, delay.For(800*time.Millisecond))
			}
			return messages
		})
		testdb.Want(t, db, 2, countScheduled)
		startRelay(t, deduplicator.NewOutbox(r.store, r.broker))
		r.down.Store(false)
		r.broker.await(t, 3)
		r.wantAfterRelay("a1 a2 a3")
	})
}

func TestScheduledMessagesThatNoInstanceWillPublishAreWarnedOf(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, db *sql.DB) {
		store, logger, later := openStore(t, db), logs.NewRecorder(), time.Now().Add(30*24*time.Hour)
		for _, name := range []string{"trial", "trials"} {
			publish(t, db, deduplicator.NewOutbox(store, &broker{}, deduplicator.OutboxName(name)), "reminders",
				delayedMessage(name, "7", later))
		}
		runHandler(t, store, "trials", logger)
		time.Sleep(10 * time.Second)
		logged := logger.Errors()
		if len(logged) != 1 || !strings.Contains(logged[0].Err.Error(), `"trial" has held messages, outputs or scheduled`) {
			t.Errorf("the log has %v", logged)
		}
	})
}

func TestSchedulingRefusesBadInput(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.SQLite)
	store, tx := openStore(t, db), must(db.BeginTx(t.Context(), nil))(t)
	defer func() { _ = tx.Rollback() }()
	msg := newMessage("1", "7")
	msg.Metadata[delay.DelayedUntilKey] = "tomorrow"
	err := deduplicator.NewOutbox(store, &broker{}).Publish(t.Context(), tx, "orders", msg)
	if !errors.Is(err, ordering.ErrInvalidMessage) || !strings.Contains(err.Error(), `"tomorrow"`) {
		t.Errorf("an unreadable delay: %v", err)
	}
	for name, call := range map[string]func(context.Context) (bool, error){
		"store":       func(ctx context.Context) (bool, error) { return deduplicator.CancelScheduled(ctx, nil, tx, "1") },
		"transaction": func(ctx context.Context) (bool, error) { return deduplicator.CancelScheduled(ctx, store, nil, "1") },
		"UUID":        func(ctx context.Context) (bool, error) { return deduplicator.CancelScheduled(ctx, store, tx, "") },
	} {
		if _, err := call(t.Context()); !errors.Is(err, deduplicator.ErrInvalidOption) || !strings.Contains(err.Error(), name) {
			t.Errorf("without a %s: %v", name, err)
		}
	}
}

func TestCancellingAListReadsOnlyItsRows(t *testing.T) {
	t.Parallel()
	const scheduled, cancelled = 20_000, 500
	for name, key := range map[string]string{"own UUIDs": "CONCAT('u', i)", "one UUID": "'u'"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db := core.StoreOf(openStore(t, testdb.Open(t, testdb.MySQL))).Database()
			db.SetMaxOpenConns(1)
			exec(t, db.DB, "INSERT INTO scheduled_messages (consumer_name, entity, topic, message_key, uuid, metadata,"+
				" payload, stored_at, due_at) SELECT 'outbox', '', 'orders', "+key+", '', '{}', '',"+
				" '2020-01-01' + INTERVAL i SECOND, '2100-01-01' FROM "+testdb.Numbers(scheduled))
			exec(t, db.DB, "ANALYZE TABLE scheduled_messages")
			var list []outbox.Identity
			rows, err := db.QueryContext(t.Context(), "SELECT id, message_key, "+outbox.ExactEpoch(db.Dialect, "stored_at")+
				" FROM scheduled_messages ORDER BY id LIMIT ?", cancelled+1)
			noError(t, sqldb.EachRow(rows, err, func() error {
				var m outbox.Identity
				err := rows.Scan(&m.Number, &m.Key, &m.Stamp)
				list = append(list, m)
				return err
			}))
			list[0].Stamp++ // Another message has got its number.

			read := rowsRead(t, db, func() {
				entry := &audit.Entry{Action: "cancel", Person: "ann"}
				must(entry.Change(t.Context(), db, func(tx audit.Tx) (int, error) {
					return outbox.CancelAll(t.Context(), tx, list)
				}))(t)
			})
			t.Logf("%d rows read", read)
			if read > 5*cancelled {
				t.Errorf("cancelling %d messages read %d rows", cancelled, read)
			}
			testdb.Want(t, db.DB, scheduled-cancelled, countScheduled)
		})
	}
}
