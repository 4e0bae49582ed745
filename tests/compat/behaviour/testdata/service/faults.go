package main

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/access"
	"github.com/watermillidempotent/watermill-idempotent/tests/compat/behaviour/scenario"
)

// Each passing fault would use up a message's attempts if it counted.
const (
	lockTimeouts = 5
	deadlocks    = 4
	faultLength  = 3 // of a lock or an outage, in multiples of an attempt's timeout
)

// meetPassingFault returns nil once that fault has passed.
func (e *event) meetPassingFault(ctx context.Context, tx access.Session) error {
	switch trial.Passing {
	case scenario.Lock:
		return e.noteSetback(write(ctx, tx, update("stock", e.id)), "lock timeout", "Lock wait timeout")
	case scenario.Deadlock: // A bad event has another one before each failure.
		if e.setbacks.Load() < deadlocks+e.failedCalls.Load() {
			return e.noteSetback(e.deadlock(ctx, tx), "deadlock detected", "Deadlock found")
		}
	case scenario.LateParent:
		if e.kind == delayed {
			return e.awaitParent(ctx, tx)
		}
	case scenario.SharedRow:
		return write(ctx, tx, update("stock", "shared"))
	}
	return nil
}

// noteSetback counts err if it has one of the texts, which are those of PostgreSQL and MySQL.
func (e *event) noteSetback(err error, postgres, mysql string) error {
	if err != nil && (strings.Contains(err.Error(), postgres) || strings.Contains(err.Error(), mysql)) {
		e.setbacks.Add(1)
	}
	return err
}

func (e *event) meetLastingFault(ctx context.Context, tx access.Session) error {
	defer e.failedCalls.Add(1)
	switch trial.Lasting {
	case scenario.Hang, scenario.HangWithRow: // The passing fault has locked that row.
		<-ctx.Done()
		return ctx.Err()
	case scenario.NoParent:
		return e.insertChild(ctx, tx)
	}
	return errors.New("the provider has refused")
}

// lockRows stands for a migration. Under the middlewares it also outlasts the healthy events, which must not wait for it.
func lockRows(all events) {
	migration := must(outside.Begin())
	must(migration.Exec("UPDATE stock SET n = n + 1"))
	hasLasted := func() bool {
		for _, e := range all {
			if e.setbacks.Load() >= lockTimeouts {
				return trial.SetUp != scenario.Middlewares || all.count(ids("SELECT id FROM effects")).Healthy >= trial.Messages.Healthy
			}
		}
		return false
	}
	go func() {
		<-hasBegun
		time.Sleep(faultLength * trial.Timeout)
		for !hasLasted() {
			time.Sleep(pollInterval)
		}
		check(migration.Rollback())
	}()
}

// deadlock locks two rows, while another program's transaction locks them in the opposite order.
func (e *event) deadlock(ctx context.Context, tx access.Session) error {
	if err := write(ctx, tx, update("stock", e.id)); err != nil {
		return err
	}
	// PostgreSQL undoes the transaction that looks for a deadlock first, and MySQL the one that has written less.
	rival, toWin := must(outside.Begin()), "SET LOCAL deadlock_timeout = '1min'"
	if trial.Driver != "pgx" {
		toWin = "INSERT INTO ballast VALUES (0)" + strings.Repeat(", (0)", 100)
	}
	must(rival.Exec(toWin))
	must(rival.Exec(update("prices", e.id)))
	go func() {
		must(rival.Exec(update("stock", e.id)))
		check(rival.Rollback())
	}()
	return write(ctx, tx, update("prices", e.id))
}

// awaitParent has another program insert the parent row just in time for the message's last call. Under the
// middlewares, all attempts but the last have an uncounted twin.
func (e *event) awaitParent(ctx context.Context, tx access.Session) error {
	calls := int64(retryPolicy().MaxAttempts)
	if trial.SetUp == scenario.Middlewares {
		calls += calls - 1
	}
	if e.setbacks.CompareAndSwap(calls-1, calls) {
		must(outside.Exec("INSERT INTO nodes VALUES ('parent-of-" + e.id + "', NULL)"))
	}
	return e.noteSetback(e.insertChild(ctx, tx), "violates foreign key", "foreign key constraint fails")
}

func (e *event) insertChild(ctx context.Context, tx access.Session) error {
	return write(ctx, tx, "INSERT INTO nodes VALUES ('"+e.id+"', 'parent-of-"+e.id+"')")
}

// cutDatabase ends the service's connections, and refuses new ones for a while.
func cutDatabase() {
	switchDatabase("/off")
	time.AfterFunc(faultLength*trial.Timeout, func() { switchDatabase("/on") })
}

func switchDatabase(position string) {
	check(must(http.Post(trial.Switch+position, "", nil)).Body.Close())
}
