package operate

import (
	"cmp"
	"context"
	"database/sql"
	"math"
	"slices"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// The queries in this file seek past long runs of equal index entries, so that their cost does not depend on how
// many messages are blocked. Only some versions of the databases would do that by themselves.

// seek is [read] for short index lookups, which need no planner settings and so take one round trip.
func seek[T any](ctx context.Context, db *sqldb.Database, scan func(sqldb.Scan) (T, error), query string, args ...any) ([]T, error) {
	if err := sqldb.NeedAllTables(db); err != nil {
		return nil, err
	}
	rows, err := db.QueryContext(ctx, db.Bind(query), args...)
	return sqldb.Collect(rows, err, scan)
}

// startingAt is the condition that a row sorts at or after values, in a form that the database can seek.
func startingAt[T any](d sqldb.Dialect, columns []string, values ...T) (condition string, args []any) {
	if d != sqldb.MySQL {
		_, args = sqldb.In(values)
		return "(" + strings.Join(columns, ", ") + ") >= (?" + strings.Repeat(", ?", len(values)-1) + ")", args
	}
	if len(columns) == 1 {
		return columns[0] + " >= ?", []any{values[0]}
	}
	rest, args := startingAt(d, columns[1:], values[1:]...)
	return "(" + columns[0] + " > ? OR " + columns[0] + " = ? AND " + rest + ")", append([]any{values[0], values[0]}, args...)
}

// successor is the first text that sorts after s. Stored names contain no NUL.
func successor(s string) string { return s + "\x01" }

// queueTable is a table whose rows form a queue per handler and entity.
type queueTable struct {
	name  string
	index string // on consumer_name, entity and order
	id    string
	order string
}

var (
	heldQueues   = queueTable{name: "{held_messages}", index: "held_messages_entity", id: "id", order: "position, id"}
	outputQueues = queueTable{name: "{output_messages}", index: "output_messages_entity", id: "number", order: "number"}
)

// queueKey identifies a queue by the stored forms of its handler and entity.
type queueKey struct{ handler, entity string }

// These prefixes of ORDER BY list only the index columns that vary among a query's rows. MariaDB would sort all matching
// rows if ORDER BY named a column that is compared with a parameter.
const (
	acrossHandlers = "consumer_name, entity, "
	withinHandler  = "entity, "
	withinQueue    = ""
)

// query selects rows in the order of the index. Its last parameter is the limit.
func (t queueTable) query(d sqldb.Dialect, varying, columns, where string) string {
	return "SELECT " + columns + " FROM " + t.name + d.IndexHint(t.index) + " WHERE " + where +
		" ORDER BY " + varying + t.order + " LIMIT ?"
}

// handlers returns the handlers that have rows, sorted.
func (t queueTable) handlers(ctx context.Context, db *sqldb.Database) ([]string, error) {
	return handlersIn(ctx, db, t.query(db.Dialect, acrossHandlers, "consumer_name", "consumer_name >= ?"))
}

// handlersIn returns a table's handler names with one index seek for each, so the table's size does not matter. The
// query's parameters are the lowest name and a limit.
func handlersIn(ctx context.Context, db *sqldb.Database, query string) ([]string, error) {
	var all []string
	for from := ""; ; from = successor(all[len(all)-1]) {
		next, err := seek(ctx, db, sqldb.ScanOne[string], query, from, 1)
		if err != nil || len(next) == 0 {
			return all, err
		}
		all = append(all, next[0])
	}
}

// amongHeads gives up at these limits. Beyond them, listing each queue's first row costs more than a scan that stops when
// its page is full.
const (
	maxHeads = 5000
	maxSeeks = 250
)

// amongHeads returns a condition that narrows a query to the first row of each entity and the rows without an entity.
// If these are too many to list, the condition is true for every row.
func (t queueTable) amongHeads(ctx context.Context, db *sqldb.Database) (condition string, args []any, err error) {
	type entry struct {
		queue queueKey
		id    int64
	}
	d, heads := db.Dialect, []int64{}
	var from queueKey
	for size, seeks := pageSize, 0; seeks < maxSeeks && len(heads) <= maxHeads; seeks++ {
		where, args := startingAt(d, []string{"consumer_name", "entity"}, from.handler, from.entity)
		page, err := seek(ctx, db, func(scan sqldb.Scan) (e entry, err error) {
			err = scan(&e.queue.handler, &e.queue.entity, &e.id)
			return e, err
		}, t.query(d, acrossHandlers, "consumer_name, entity, "+t.id, where), append(args, size)...)
		if err != nil {
			return "", nil, err
		}
		atEnd := len(page) < size
		page = slices.CompactFunc(page, func(a, b entry) bool { return a.queue == b.queue && a.queue.entity != "" })
		for _, e := range page {
			heads = append(heads, e.id)
		}
		if atEnd {
			return d.Among(t.id), []any{d.Numbers(heads)}, nil
		}
		last := page[len(page)-1].queue
		if last.entity == "" {
			query := t.query(d, withinQueue, t.id, "consumer_name = ? AND entity = ''")
			unordered, err := seek(ctx, db, sqldb.ScanOne[int64], query, last.handler, maxHeads)
			if err != nil {
				return "", nil, err
			}
			heads = append(heads, unordered...)
		}
		// Only each queue's first row is needed, so read larger pages while queues are short, and smaller ones otherwise.
		from, size = queueKey{last.handler, successor(last.entity)}, min(16*len(page), maxHeads)
	}
	return "1 = 1", nil, nil
}

// read returns what scan makes of each row of a query.
func read[T any](ctx context.Context, db *sqldb.Database, scan func(scan func(...any) error) (T, error), query string, args ...any) (all []T, err error) {
	if err := sqldb.NeedAllTables(db); err != nil {
		return nil, err
	}
	if db.Dialect != sqldb.PostgreSQL {
		return seek(ctx, db, scan, query, args...)
	}
	err = sqldb.InTx(ctx, db, &sql.TxOptions{ReadOnly: true}, func(tx *sql.Tx) error {
		// With many held messages, PostgreSQL's JIT would take longer to compile a query than to run it. And a generic
		// plan would not know that one entity has most of the rows.
		const settings = "SELECT set_config('jit', 'off', true), set_config('plan_cache_mode', 'force_custom_plan', true)"
		if _, err := tx.ExecContext(ctx, settings); err != nil {
			return err
		}
		rows, err := tx.QueryContext(ctx, db.Bind(query), args...)
		all, err = sqldb.Collect(rows, err, scan)
		return err
	})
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
	window := int64(c.limit) + pageSize + 1 // One read of this many rows serves a whole page of consecutive messages.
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
		places, err = seek(ctx, db, func(scan sqldb.Scan) (p queuePlace, err error) {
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
