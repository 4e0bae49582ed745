package poll

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	// Interval is the pause between two polls.
	Interval = 500 * time.Millisecond

	// ShortInterval applies while an urgent watch is asleep.
	ShortInterval = Interval / 2

	// trustedFor is how long after the start of a successful poll the loops may skip their own queries.
	trustedFor = Interval + time.Second
	timeout    = 10 * time.Second

	// PostgreSQL may keep a plan that it made for empty tables, and then read all of a new backlog for each key. So after
	// a slow poll the statement gets another text, which is planned anew. That happens once per replanInterval at most,
	// because each text takes an entry in the driver's statement cache.
	slowPoll       = 200 * time.Millisecond
	replanInterval = 30 * time.Second
)

// Source is a kind of work, such as due held messages.
type Source struct {
	Name string // Unique. The poll's subqueries are sorted by it.

	// From returns what follows "SELECT r.k FROM " in a query for those of the keys that have work. Its cost must not
	// depend on the number of rows that are not due.
	From func(d sqldb.Dialect, keys []string) (from string, args []any)
}

// Where builds the result of a [Source.From] from an SQL condition, in which r.k is the key.
func Where(d sqldb.Dialect, keys []string, condition string, args ...any) (from string, allArgs []any) {
	rows := make([]sqldb.Row, len(keys))
	for i, key := range keys {
		rows[i].Key = key
	}
	return d.From() + " WHERE " + condition, append([]any{d.Rows(rows)}, args...)
}

// Poller is the poll of one store. It is safe for concurrent use.
type Poller struct {
	db *sqldb.Database

	mu           sync.Mutex
	asleep       map[*Watch]struct{}
	trustedUntil time.Time
}

// New returns a poller that does not run yet.
func New(db *sqldb.Database) *Poller { return &Poller{db: db, asleep: map[*Watch]struct{}{}} }

// Run polls until ctx ends.
func (p *Poller) Run(ctx context.Context) {
	defer p.report(nil, time.Time{})
	var plan int
	var replannedAt time.Time
	for p.pause(ctx) {
		start := time.Now()
		found, err := p.query(ctx, p.sleepers(), plan)
		if err != nil {
			p.report(found, time.Time{})
		} else {
			p.report(found, start.Add(trustedFor))
		}
		if time.Since(start) > slowPoll && time.Since(replannedAt) > replanInterval {
			plan, replannedAt = plan+1, time.Now()
		}
	}
}

func (p *Poller) pause(ctx context.Context) bool {
	if !async.Pause(ctx, ShortInterval) {
		return false
	}
	isUrgent := slices.ContainsFunc(p.sleepers(), func(w *Watch) bool { return w.Urgent })
	return isUrgent || async.Pause(ctx, Interval-ShortInterval)
}

func (p *Poller) sleepers() []*Watch {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Collect(maps.Keys(p.asleep))
}

// query returns those of the watches that have work.
func (p *Poller) query(ctx context.Context, watches []*Watch, plan int) ([]*Watch, error) {
	if len(watches) == 0 {
		return nil, nil
	}
	bySource := map[*Source]map[string][]*Watch{}
	for _, w := range watches {
		if bySource[w.source] == nil {
			bySource[w.source] = map[string][]*Watch{}
		}
		bySource[w.source][w.key] = append(bySource[w.source][w.key], w)
	}
	sources := slices.SortedFunc(maps.Keys(bySource), func(a, b *Source) int { return cmp.Compare(a.Name, b.Name) })
	var parts []string
	var args []any
	for i, source := range sources {
		from, own := source.From(p.db.Dialect, slices.Collect(maps.Keys(bySource[source])))
		parts, args = append(parts, "SELECT "+strconv.Itoa(i)+", r.k FROM "+from), append(args, own...)
	}
	query := strings.Join(parts, " UNION ALL ")
	if p.db.Dialect == sqldb.PostgreSQL {
		query += " /* plan " + strconv.Itoa(plan) + " */"
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var found []*Watch
	rows, err := p.db.QueryContext(ctx, p.db.Bind(query), args...)
	err = sqldb.EachRow(rows, err, func() error {
		var source int
		var key string
		if err := rows.Scan(&source, &key); err != nil {
			return err
		}
		found = append(found, bySource[sources[source]][key]...)
		return nil
	})
	return found, err
}

func (p *Poller) report(found []*Watch, trustedUntil time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.trustedUntil = trustedUntil
	for _, w := range found {
		delete(p.asleep, w)
		async.Offer(w.found, struct{}{})
	}
}

// Watch lets one loop ask the poll to look for the work of one key. It begins awake. Call Wake when the loop ends, to
// take the key out of the poll. It is safe for concurrent use.
type Watch struct {
	// Urgent asks for [ShortInterval]. Set it before the first Sleep.
	Urgent bool

	poller *Poller
	source *Source
	key    string
	found  chan struct{}
}

// Watch returns a watch for a key, which is given as it is stored.
func (p *Poller) Watch(source *Source, key string) *Watch {
	return &Watch{poller: p, source: source, key: key, found: make(chan struct{}, 1)}
}

// Sleep adds the key to the poll, until the poll finds work for it or Wake is called.
func (w *Watch) Sleep() {
	w.poller.mu.Lock()
	defer w.poller.mu.Unlock()
	w.poller.asleep[w] = struct{}{}
}

// Wake takes the key out of the poll.
func (w *Watch) Wake() {
	w.poller.mu.Lock()
	defer w.poller.mu.Unlock()
	delete(w.poller.asleep, w)
}

// Asleep reports whether the loop can skip its own query.
func (w *Watch) Asleep() bool {
	w.poller.mu.Lock()
	defer w.poller.mu.Unlock()
	_, isAsleep := w.poller.asleep[w]
	return isAsleep && time.Now().Before(w.poller.trustedUntil)
}

// Found receives a value when the poll has found work, and has woken the watch.
func (w *Watch) Found() <-chan struct{} { return w.found }
