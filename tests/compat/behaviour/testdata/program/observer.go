package main

import (
	"cmp"
	"database/sql"
	"strings"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/tests/compat/behaviour/scenario"
)

// fate is where an event is.
type fate struct{ effects, poisoned, rejected, held int }

func (f fate) hasLeft() bool { return f.poisoned+f.rejected > 0 }

// isFinal reports whether the event has arrived somewhere. It stays held only if the fault lasts.
func (f fate) isFinal() bool {
	faultLasts := job.Handler == scenario.Fails || job.Handler == scenario.Violates || job.Handler == scenario.Hangs
	return f.effects > 0 || f.hasLeft() || f.held > 0 && faultLasts
}

func (f fate) String() string {
	var places []string
	add := func(count int, place string) {
		if count > 1 {
			place += " repeatedly"
		}
		if count > 0 {
			places = append(places, place)
		}
	}
	add(f.effects, "applied")
	add(f.poisoned, "poisoned")
	add(f.rejected, "dead-lettered")
	add(f.held, "held")
	return cmp.Or(strings.Join(places, " and "), "missing")
}

// observer looks at the database and the broker without the library.
type observer struct {
	db           *sql.DB
	hasAllTables bool
}

func newObserver() *observer {
	o := &observer{db: must(sql.Open("pgx", job.DSN))}
	must(o.db.Exec("CREATE TABLE effects (event bigint NOT NULL)"))
	check(o.db.QueryRow("SELECT to_regclass('held_messages') IS NOT NULL").Scan(&o.hasAllTables))
	return o
}

func (o *observer) fateOf(e event) (f fate) {
	held := "0"
	if o.hasAllTables {
		held = "SELECT count(*) FROM held_messages WHERE (convert_from(payload, 'UTF8')::json->>'Version')::bigint = $1"
	}
	// One statement sees one moment, even if a retry is committing.
	check(o.db.QueryRow("SELECT count(*), ("+held+") FROM effects WHERE event = $1", int64(e)).Scan(&f.effects, &f.held))
	f.poisoned, f.rejected = server.arrivals(scenario.Poison)[e], server.arrivals(scenario.Rejected)[e]
	return f
}

func (o *observer) unpublished() (count int) {
	if job.Handler.HasOutputs() {
		check(o.db.QueryRow("SELECT count(*) FROM output_messages").Scan(&count))
	}
	return count
}

// outputsOf does not count the copies, because outputs are published at least once.
func (o *observer) outputsOf(e event) string {
	switch {
	case !job.Handler.HasOutputs():
		return ""
	case o.unpublished() > 0:
		return "; outputs wait"
	case server.arrivals(scenario.Outputs)[e] > 0:
		return "; output arrived"
	}
	return "; no output"
}

var nacks atomic.Int64

// countNacks is the first middleware.
func countNacks(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		outputs, err := next(msg)
		if err != nil {
			nacks.Add(1)
		}
		return outputs, err
	}
}

const (
	// deliveries is how many the quorum queue allows a message.
	deliveries = 4

	// endlessNacks is the number after which a message is taken to come back for ever.
	endlessNacks = 3 * deliveries

	// These are multiples of the job's Timeout.
	shortestOutage = 5
	patience       = 20
)

// await waits until isDone, or for maxNacks more nacks, or until there has been none for a number of timeouts.
//
// Only its own pauses count as time. The calls of isDone ask the service's servers, so the wait grows when those are slow.
func await(timeouts, maxNacks int64, isDone func() bool) bool {
	start := nacks.Load()
	last, quiet := start, time.Duration(0)
	for pause := 10 * time.Millisecond; !isDone(); pause = min(2*pause, 200*time.Millisecond) {
		if now := nacks.Load(); now != last {
			last, quiet = now, 0
		}
		if last-start >= maxNacks || quiet > time.Duration(timeouts)*job.Timeout {
			return false
		}
		time.Sleep(pause)
		quiet += pause
	}
	return true
}

// mustAwait waits for something without which the case would test nothing.
func mustAwait(what string, isDone func() bool) {
	if !await(3*patience, endlessNacks, isDone) {
		abort(what + " has not arrived")
	}
}
