package operate

import (
	"cmp"
	"context"
	"database/sql"
	"math"
	"slices"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// How far messages are counted. The console and the doctor must respond however large the backlog is; exported
// functions and JSON have exact numbers.
const (
	countLimit    = 1000
	overviewLimit = 10_000
	noLimit       = math.MaxInt32 - 1
)

// tally is a number that may be a lower bound.
type tally struct {
	N    int
	More bool
}

// upTo is the tally of something that was counted up to limit + 1.
func upTo(limit, n int) tally { return tally{N: min(n, limit), More: n > limit} }

func (t tally) plus(other tally) tally { return tally{N: t.N + other.N, More: t.More || other.More} }

func (t tally) String() string {
	if t.More {
		return thousands(t.N) + "+"
	}
	return thousands(t.N)
}

// Of returns the number followed by a noun.
func (t tally) Of(noun string) string { return t.String() + " " + noun + verb(t.N, "", "s") }

// backlog is how many messages are held for a cause of their own, and how many are blocked behind them.
type backlog struct{ Held, Behind tally }

// total adds up causes that were counted up to limit + 1, of one handler or, for "", of all.
func total(causes []Cause, limit int, handler string) (b backlog) {
	for _, c := range causes {
		switch {
		case handler != "" && c.Handler != handler:
		case c.Reason == deduplicator.Behind:
			b.Behind = b.Behind.plus(upTo(limit, c.Held))
		default:
			b.Held = b.Held.plus(upTo(limit, c.Held))
		}
	}
	return b
}

// countReasons returns Handler, Reason and Held, counted up to countLimit + 1, sorted by handler.
func countReasons(ctx context.Context, db *sqldb.Database) ([]Cause, error) {
	groups, err := heldGroups(ctx, db, byReason, countLimit)
	all := make([]Cause, len(groups))
	for i, g := range groups {
		all[i] = Cause{Handler: g.values[0], Reason: deduplicator.Reason(g.values[1]), Held: g.count}
	}
	return all, err
}

// handlersOf returns the handlers that occur in causes, sorted.
func handlersOf(causes []Cause) []string {
	var names []string
	for _, c := range causes {
		names = append(names, c.Handler)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// countCauses is [Causes], counting each up to limit + 1.
func countCauses(ctx context.Context, db *sqldb.Database, limit int) ([]Cause, error) {
	groups, err := heldGroups(ctx, db, byCause, limit)
	if err != nil || len(groups) == 0 {
		return nil, err
	}
	ids, counts := make([]int64, len(groups)), map[int64]int{}
	for i, g := range groups {
		ids[i], counts[g.oldest] = g.oldest, g.count
	}
	d := db.Dialect
	all, err := read(ctx, db, func(scan scanFunc) (c Cause, err error) {
		var id, since int64
		var due sql.NullInt64
		err = scan(&id, &c.Handler, &c.Reason, &c.Cause, &c.Error, &since, &due)
		c.Held, c.Since, c.NextTry = counts[id], when(since), nextAttempt(due)
		return c, err
	}, "SELECT id, consumer_name, reason, cause, error, "+d.Epoch("held_at")+", "+d.Epoch("due_at")+
		" FROM {held_messages} WHERE "+d.Among("id")+" ORDER BY id", d.Numbers(ids))
	slices.SortStableFunc(all, func(a, b Cause) int { return cmp.Compare(b.Held, a.Held) })
	return all, err
}

// queuePlace is where a held message stands among those of its entity.
type queuePlace struct{ position, id int64 }

func (p queuePlace) compare(other queuePlace) int {
	return cmp.Or(cmp.Compare(p.position, other.position), cmp.Compare(p.id, other.id))
}

// behindCounter counts the messages behind held messages. It keeps the part of each queue that it has read, because a
// query per message would be quadratic in the length of the queue.
type behindCounter struct {
	limit  int
	queues map[queueKey][]queuePlace
}

// count returns how many messages are behind m, up to the limit + 1.
func (c *behindCounter) count(ctx context.Context, db *sqldb.Database, m Message) (int, error) {
	queue, place := queueKey{m.Handler, m.Entity}, queuePlace{m.Event, m.ID}
	window := int64(c.limit) + pageSize + 1 // It serves a page of consecutive messages.
	places, known := c.queues[queue]
	at, found := slices.BinarySearchFunc(places, place, queuePlace.compare)
	outsideWindow := !found || int64(len(places)) == window && at >= pageSize
	if !known || c.limit != noLimit && outsideWindow {
		from := place
		if c.limit == noLimit {
			from = queuePlace{position: math.MinInt64}
		}
		where, args := startingAt(db.Dialect, []string{"position", "id"}, from.position, from.id)
		query := heldQueues.query(db.Dialect, withinQueue, "position, id", where+" AND consumer_name = ? AND entity = ?")
		var err error
		places, err = seek(ctx, db, func(scan scanFunc) (p queuePlace, err error) {
			err = scan(&p.position, &p.id)
			return p, err
		}, query, append(args, m.Handler, m.Entity, window)...)
		if err != nil {
			return 0, err
		}
		c.queues[queue] = places
		at, found = slices.BinarySearchFunc(places, place, queuePlace.compare)
	}
	if found {
		at++
	}
	return min(len(places)-at, c.limit+1), nil
}
