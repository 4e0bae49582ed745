package operate

import (
	"cmp"
	"context"
	"database/sql"
	"math"
	"slices"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
)

// A message counts as held if it is the first of its lane, and otherwise as blocked, just as the lists select them. Its
// stored reason would not tell: under Sequence, blocked messages are stored as predecessor_missing, and a message keeps
// the reason behind after its turn has come.

// Counts of messages stop at these limits. The console and the doctor must respond however large the backlog is; exported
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

// backlog is how many messages are the first of their lanes, and how many are blocked behind them.
type backlog struct{ Held, Behind tally }

// total adds up the causes of one handler or, for "", of all.
func total(causes []Cause, handler string) (b backlog) {
	for _, c := range causes {
		switch {
		case handler != "" && c.Handler != handler:
		case c.Reason == deduplicator.Behind:
			b.Behind = b.Behind.plus(c.tally())
		default:
			b.Held = b.Held.plus(c.tally())
		}
	}
	b.Behind.More = b.Behind.More || b.Held.More // Any of the messages that were not read may be blocked.
	return b
}

func (c Cause) tally() tally { return tally{N: c.Held, More: c.isPartial} }

// filter selects the messages that c counts.
func (c Cause) filter() Filter { return Filter{Handler: c.Handler, Reason: c.Reason, Cause: c.Cause} }

// handlersOf returns the handlers that occur in causes, sorted.
func handlersOf(causes []Cause) []string {
	var names []string
	for _, c := range causes {
		names = append(names, c.Handler)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// Prefixes of the index held_messages_cause.
var (
	byReason = []string{"consumer_name", "reason"}
	byCause  = []string{"consumer_name", "reason", "cause"}
)

// heldGroup summarizes the held messages that have the same values in the grouping columns.
type heldGroup struct {
	values                     [3]string // as in byCause
	rows, first                int       // all messages, and those that are the first of their lanes
	oldestFirst, oldestBlocked int64     // the lowest ids, or 0
}

// cause counts the group's first messages, of which up to limit + 1 were read.
func (g heldGroup) cause(limit int) Cause {
	return Cause{
		Handler: g.values[0], Reason: shownReason(deduplicator.Reason(g.values[1]), false), Cause: g.values[2],
		Held: min(g.first, limit), isPartial: g.rows > limit, oldest: g.oldestFirst,
	}
}

// groupHeld groups held messages byReason or byCause. The clauses follow the table h, and select the messages.
func groupHeld(ctx context.Context, db *sqldb.Database, columns []string, clauses string, args ...any) ([]heldGroup, error) {
	names := strings.Join(columns, ", ")
	entries := "SELECT id, " + names + ", " + isBlocked(db.Dialect) + " AS blocked FROM {held_messages} h" + clauses
	return readGroups(ctx, db, columns, "SELECT COUNT(*), SUM(1 - blocked), COALESCE(MIN(CASE WHEN blocked = 0 THEN id END), 0),"+
		" COALESCE(MIN(CASE WHEN blocked = 1 THEN id END), 0), "+names+
		" FROM ("+entries+") AS e GROUP BY "+names+" ORDER BY "+names, args...)
}

// readGroups runs a query that selects the numbers of [heldGroup], followed by the grouping columns.
func readGroups(ctx context.Context, db *sqldb.Database, columns []string, query string, args ...any) ([]heldGroup, error) {
	return read(ctx, db, func(scan sqldb.Scan) (g heldGroup, err error) {
		into := []any{&g.rows, &g.first, &g.oldestFirst, &g.oldestBlocked, &g.values[0], &g.values[1], &g.values[2]}
		err = scan(into[:4+len(columns)]...)
		return g, err
	}, query, args...)
}

// wholeGroups groups all held messages byCause. It counts them in an index, and fetches only the first row of each lane.
// One statement does both, so that the counts agree while messages come and go.
func wholeGroups(ctx context.Context, db *sqldb.Database) ([]heldGroup, error) {
	const names = "h.consumer_name, h.reason, h.cause"
	d := db.Dialect
	inIndex := " FROM {held_messages} h" + d.IndexHint("held_messages_cause")
	all := "SELECT " + names + ", COUNT(*) AS n, 0 AS heads, MIN(h.id) AS oldest, 0 AS head" + inIndex + " GROUP BY " + names
	heads := " UNION ALL SELECT " + names + ", 0, COUNT(*), MIN(h.id), MIN(h.id)"
	ofLanes := heads + " FROM (SELECT DISTINCT consumer_name, entity FROM {held_messages} WHERE entity <> '') AS q" +
		" LEFT JOIN {held_messages} h ON h.id = " + heldstore.FirstHeld(d, "q.consumer_name", "q.entity") + " GROUP BY " + names
	outsideLanes := heads + " FROM {held_messages} h WHERE h.entity = '' GROUP BY " + names
	oldestBlocked := "SELECT h.id" + inIndex + " WHERE h.consumer_name = g.consumer_name AND h.reason = g.reason" +
		" AND h.cause = g.cause AND NOT " + heldstore.IsFirst(d) + " ORDER BY " + names + ", h.id LIMIT 1"
	return readGroups(ctx, db, byCause, "SELECT n, heads, COALESCE(head, 0),"+
		" CASE WHEN n = heads THEN 0 WHEN heads = 0 THEN oldest ELSE ("+oldestBlocked+") END, consumer_name, reason, cause"+
		" FROM (SELECT "+names+", SUM(n) AS n, SUM(heads) AS heads, MIN(oldest) AS oldest, MIN(NULLIF(head, 0)) AS head"+
		" FROM ("+all+ofLanes+outsideLanes+") AS h GROUP BY "+names+") AS g ORDER BY consumer_name, reason, cause")
}

// heldGroups groups all held messages, but reads only the first limit + 1 of each group.
func heldGroups(ctx context.Context, db *sqldb.Database, columns []string, limit int) ([]heldGroup, error) {
	if limit == noLimit && len(columns) == len(byCause) {
		return wholeGroups(ctx, db)
	}
	var all []heldGroup
	for from := make([]string, len(columns)); ; {
		where, args := startingAt(db.Dialect, columns, from...)
		clauses := db.Dialect.IndexHint("held_messages_cause") + " WHERE " + where +
			" ORDER BY consumer_name, reason, cause, id LIMIT ?"
		page, err := groupHeld(ctx, db, columns, clauses, append(args, limit+1)...)
		rows := 0
		for _, g := range page {
			rows += g.rows
		}
		if err != nil || rows <= limit {
			return append(all, page...), err
		}
		copy(from, page[len(page)-1].values[:])
		if len(page) == 1 {
			from[len(from)-1] = successor(from[len(from)-1])
		} else {
			page = page[:len(page)-1] // The limit may have cut the last group short, so the next page reads it again.
		}
		all = append(all, page...)
	}
}

// countHeld counts the first messages of lanes byReason or byCause, followed by each handler's blocked messages. It reads
// a little over limit messages of each group. The results lack Error, Since and NextTry.
func countHeld(ctx context.Context, db *sqldb.Database, columns []string, limit int) ([]Cause, error) {
	groups, err := heldGroups(ctx, db, columns, limit)
	if err != nil {
		return nil, err
	}
	blocked := blockedIn(groups, limit)
	if slices.ContainsFunc(groups, func(g heldGroup) bool { return g.rows > limit }) {
		// Blocked messages may have crowded the first ones out, so count those by themselves unless they are very many.
		among, heads, err := heldQueues.amongHeads(ctx, db)
		if len(heads) > 0 {
			isCrowded := slices.ContainsFunc(groups, func(g heldGroup) bool { return g.first > limit })
			if groups, err = groupHeld(ctx, db, columns, " WHERE "+among, heads...); err == nil && isCrowded {
				blocked, err = blockedPast(ctx, db, columns, groups, limit)
			}
			limit = noLimit
		}
		if err != nil {
			return nil, err
		}
	}
	var held []Cause
	for _, g := range groups {
		if g.first > 0 {
			held = append(held, g.cause(limit))
		}
	}
	return append(held, blocked...), nil
}

// blockedPast counts blocked messages where the first ones of lanes, which heads counts, may have crowded them out.
func blockedPast(ctx context.Context, db *sqldb.Database, columns []string, heads []heldGroup, limit int) ([]Cause, error) {
	for _, g := range heads {
		limit += g.first
	}
	groups, err := heldGroups(ctx, db, columns, limit)
	return blockedIn(groups, limit), err
}

// blockedIn returns one cause for each handler that has blocked messages. The groups are sorted by handler.
func blockedIn(groups []heldGroup, limit int) (all []Cause) {
	for _, g := range groups {
		if g.rows == g.first {
			continue
		}
		if len(all) == 0 || all[len(all)-1].Handler != g.values[0] {
			all = append(all, Cause{Handler: g.values[0], Reason: deduplicator.Behind, oldest: g.oldestBlocked})
		}
		c := &all[len(all)-1]
		c.Held += min(g.rows-g.first, limit)
		c.isPartial, c.oldest = c.isPartial || g.rows > limit, min(c.oldest, g.oldestBlocked)
	}
	return all
}

// countReasons is the cheap count for every page and for the doctor.
func countReasons(ctx context.Context, db *sqldb.Database) ([]Cause, error) {
	return countHeld(ctx, db, byReason, countLimit)
}

// countCauses is [Causes], counting each up to limit.
func countCauses(ctx context.Context, db *sqldb.Database, limit int) ([]Cause, error) {
	causes, err := countHeld(ctx, db, byCause, limit)
	if err != nil || len(causes) == 0 {
		return nil, err
	}
	slices.SortFunc(causes, func(a, b Cause) int { return cmp.Or(cmp.Compare(b.Held, a.Held), cmp.Compare(a.oldest, b.oldest)) })
	return describeCauses(ctx, db, causes)
}

// describeCauses completes causes from their oldest messages. It leaves out those whose messages are all gone.
func describeCauses(ctx context.Context, db *sqldb.Database, causes []Cause) (described []Cause, _ error) {
	d := db.Dialect
	examples := func(where string, args ...any) ([]Message, error) {
		return read(ctx, db, func(scan sqldb.Scan) (m Message, err error) {
			var since int64
			var due sql.NullInt64
			err = scan(&m.ID, &m.Error, &since, &due)
			m.HeldAt, m.NextTry = when(since), nextAttempt(due)
			return m, err
		}, "SELECT id, error, "+d.Epoch("held_at")+", "+d.Epoch("due_at")+" FROM {held_messages} h WHERE "+where, args...)
	}
	ids := make([]int64, len(causes))
	for i, c := range causes {
		ids[i] = c.oldest
	}
	oldest, err := examples(d.Among("id")+" ORDER BY id", d.Numbers(ids))
	if err != nil {
		return nil, err
	}
	for _, c := range causes {
		i, isHeld := slices.BinarySearchFunc(oldest, c.oldest, func(m Message, id int64) int { return cmp.Compare(m.ID, id) })
		found := oldest[i:]
		if !isHeld {
			// While a backlog drains, its oldest message is often gone already.
			where, args := c.filter().where(d)
			if found, err = examples(where+" ORDER BY id LIMIT 1", args...); err != nil {
				return nil, err
			}
		}
		if len(found) > 0 {
			c.Error, c.Since, c.NextTry = found[0].Error, found[0].HeldAt, found[0].NextTry
			described = append(described, c)
		}
	}
	return described, nil
}
