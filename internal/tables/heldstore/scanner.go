package heldstore

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	// A scan starts with a small page, which is all that an idle poll reads, and doubles it as it goes on.
	minDuePage = 50
	maxDuePage = 3200

	// commitLag is the time that a transaction normally needs, at most, between setting due_at and committing.
	commitLag = 2 * time.Second

	// maxWatched bounds a scanner's memory. The sweep cursor finds the queues that do not fit into watched.
	maxWatched = 10_000
)

// DueScanner finds the held messages of a handler that can be retried. It is not safe for concurrent use. Make a new
// one when this instance takes over from another.
//
// A message that is blocked behind an earlier one of its entity is due too, so a plain query would read the whole
// backlog at every poll. The scanner keeps cursors on the index (due_at, id) instead. A row only names a queue to
// look at: what is returned is always the present head of that queue.
type DueScanner struct {
	// AcceptTopic, if set, leaves out the messages of topics that another instance retries. If the caller discarded
	// them instead, they would fill every result.
	AcceptTopic func(topic string) bool

	table   *Table
	handler string

	leading  dueCursor // reads each row once, when it becomes due
	trailing dueCursor // reads each row again after commitLag, because rows do not commit in the order of due_at
	sweep    dueCursor // cycles through all due rows, a page per poll, for changes that nothing else reveals

	hasBacklog bool // The last poll did not see all due rows at once.
	isIdle     bool

	// watched has a row of each queue that the cursors have passed and that may still be runnable: it was returned,
	// was busy, or did not fit.
	watched []dueRow
}

// dueRow is a held message without its content.
type dueRow struct {
	id     int64
	entity string

	// These are known only for the head of a queue.
	heldAt int64 // see [Identity]
	size   int64 // in bytes
}

// QueueID identifies messages that are retried in order: those of an entity, or one message without an entity.
type QueueID struct {
	entity string
	id     int64
}

// QueueOf returns the queue of a held message, whose entity is given as it is stored.
func QueueOf(id int64, entity string) QueueID {
	if entity != "" {
		return QueueID{entity: entity}
	}
	return QueueID{id: id}
}

func (r dueRow) queue() QueueID { return QueueOf(r.id, r.entity) }

// dueCursor is the last row that was read. The zero value is before the first row.
type dueCursor struct {
	dueAt int64 // microseconds since 1970; negative for a manual retry
	id    int64
}

// NewDueScanner returns a scanner for a handler. Its first poll may read the whole backlog; later ones do not.
func (t *Table) NewDueScanner(handler string) *DueScanner {
	return &DueScanner{table: t, handler: handler}
}

// Next returns up to limit due messages, and fewer if they exceed 8 MiB. Each is the first of its entity or has none.
// Manual retries come first, the latest request before earlier ones. No messages means that nothing is runnable now.
//
// Busy, which may be nil, reports whether the caller is working on a message or its entity, given as it is stored. A
// message that is still due is returned again as soon as it is not busy. Next can return valid messages together with
// an error.
func (s *DueScanner) Next(ctx context.Context, limit int, busy func(id int64, entity string) bool) ([]Message, error) {
	s.isIdle = false
	if limit <= 0 {
		return nil, nil
	}
	poll := duePoll{scanner: s, limit: limit, busy: busy, seen: map[QueueID]bool{}}
	err := poll.run(ctx)
	s.isIdle = err == nil && len(poll.seen) == 0
	poll.keep = append(poll.keep, poll.unseen(s.watched)...)
	s.watched = poll.keep[:min(len(poll.keep), maxWatched)]
	return poll.found, errors.Join(err, poll.damaged)
}

// Idle reports whether the last call of Next found no due row at all, not even a blocked or busy one.
func (s *DueScanner) Idle() bool { return s.isIdle }

// duePoll is the state of one call of Next.
type duePoll struct {
	scanner *DueScanner
	limit   int
	busy    func(id int64, entity string) bool

	seen    map[QueueID]bool
	keep    []dueRow // to be watched after this poll
	found   []Message
	bytes   int64
	damaged error
}

func (p *duePoll) full() bool { return len(p.found) >= p.limit || p.bytes >= maxHeldBytes }

func (p *duePoll) run(ctx context.Context) error {
	s := p.scanner
	var front dueCursor
	atEnd, err := p.scan(ctx, &front, 0, func() bool { return front.dueAt < 0 })
	if err != nil {
		return err
	}
	s.hasBacklog = !atEnd
	if atEnd {
		// This is the usual case: few rows are due, and this poll has seen them all.
		s.leading, s.trailing, s.sweep, s.watched = dueCursor{}, dueCursor{}, dueCursor{}, nil
		return nil
	}
	if err := p.visit(ctx, s.watched); err != nil {
		return err
	}
	always := func() bool { return true }
	if _, err := p.scan(ctx, &s.leading, 0, always); err != nil {
		return err
	}
	if _, err := p.scan(ctx, &s.trailing, commitLag, always); err != nil {
		return err
	}
	atEnd, err = p.scan(ctx, &s.sweep, 0, func() bool { return false })
	if atEnd {
		s.sweep = dueCursor{}
	}
	return err
}

// scan visits pages of rows that have been due for lag, until the poll is full, the rows end or more reports false.
func (p *duePoll) scan(ctx context.Context, at *dueCursor, lag time.Duration, more func() bool) (atEnd bool, err error) {
	for size := min(max(minDuePage, 2*p.limit), maxDuePage); !p.full(); size = min(2*size, maxDuePage) {
		page, err := p.scanner.page(ctx, at, lag, size)
		if err != nil {
			return false, err
		}
		if err := p.visit(ctx, page); err != nil {
			return false, err
		}
		if len(page) < size || !more() {
			return len(page) < size, nil
		}
	}
	return false, nil
}

// unseen returns one row of each queue that is new to this poll.
func (p *duePoll) unseen(rows []dueRow) []dueRow {
	var fresh []dueRow
	for _, row := range rows {
		if !p.seen[row.queue()] {
			p.seen[row.queue()] = true
			fresh = append(fresh, row)
		}
	}
	return fresh
}

// notBusy returns the rows that the caller is not working on, and keeps the others for the next poll.
func (p *duePoll) notBusy(rows []dueRow) []dueRow {
	var free []dueRow
	for _, row := range rows {
		if p.busy != nil && p.busy(row.id, row.entity) {
			p.keep = append(p.keep, row)
		} else {
			free = append(free, row)
		}
	}
	return free
}

// visit loads the first message of each row's queue, if that message is due. It keeps each queue for the next poll,
// unless it finds that the first message is not due.
func (p *duePoll) visit(ctx context.Context, rows []dueRow) error {
	rows = p.notBusy(p.unseen(rows))
	defer func() { p.keep = append(p.keep, rows...) }()
	for len(rows) > 0 && !p.full() {
		n := min(len(rows), max(p.limit, minDuePage))
		heads, err := p.scanner.dueHeads(ctx, rows[:n])
		if err != nil {
			return err
		}
		rows, heads = rows[n:], p.notBusy(heads)
		p.keep = append(p.keep, heads...)
		if err := p.load(ctx, heads); err != nil {
			return err
		}
	}
	return nil
}

// load reads messages until the poll's limit on count or bytes is reached. Messages that are damaged or no longer due
// do not count.
func (p *duePoll) load(ctx context.Context, heads []dueRow) error {
	table := p.scanner.table
	d := table.db.Dialect
	for len(heads) > 0 && !p.full() {
		var ids []int64
		index := map[int64]int{}
		for bytes := p.bytes; len(ids) < min(len(heads), p.limit-len(p.found)) && bytes < maxHeldBytes; {
			head := heads[len(ids)]
			index[head.id] = len(ids)
			ids = append(ids, head.id)
			bytes += head.size
		}
		held, err := table.read(ctx, p.scanner.handler, fromDueIDs(d), d.Numbers(ids))
		if err != nil && !errors.Is(err, errDamaged) {
			return err
		}
		p.damaged = errors.Join(p.damaged, err)
		held = slices.DeleteFunc(held, func(h Message) bool { return h.HeldAt != heads[index[h.ID]].heldAt })
		slices.SortFunc(held, func(a, b Message) int { return cmp.Compare(index[a.ID], index[b.ID]) })
		for _, h := range held {
			p.bytes += heads[index[h.ID]].size
		}
		p.found, heads = append(p.found, held...), heads[len(ids):]
	}
	return nil
}

// fromDueIDs completes a query for the due messages among a list of ids. Comparing the age rather than the column keeps
// the planner on the primary key.
func fromDueIDs(d sqldb.Dialect) string {
	return " FROM {held_messages} WHERE " + d.Among("id") + " AND " + d.Age("due_at") + " >= 0"
}

// page reads the next rows that have been due for lag, and advances the cursor unless it fails.
func (s *DueScanner) page(ctx context.Context, at *dueCursor, lag time.Duration, size int) ([]dueRow, error) {
	db, name := s.table.db, sqldb.EncodeKey(s.handler)
	d := db.Dialect
	from := "SELECT id, entity, due_at FROM {held_messages}" + d.IndexHint("held_messages_due") +
		" WHERE consumer_name = ? AND due_at <= " + d.FromNow(-lag)
	const order = " ORDER BY due_at, id LIMIT ?"
	source, args := from+order, []any{name, size}
	if *at != (dueCursor{}) {
		// Each database needs its own form to seek among many rows with the same due_at.
		after := d.FromEpoch("?")
		switch d {
		case sqldb.PostgreSQL:
			source = from + " AND (due_at, id) > (" + after + ", ?)" + order
			args = []any{name, at.dueAt, at.id, size}
		case sqldb.MySQL:
			source = from + " AND (due_at = " + after + " AND id > ? OR due_at > " + after + ")" + order
			args = []any{name, at.dueAt, at.id, at.dueAt, size}
		default:
			source = from + " AND due_at = " + after + " AND id > ? UNION ALL " + from + " AND due_at > " + after + order
			args = []any{name, at.dueAt, at.id, name, at.dueAt, size}
		}
	}
	query := "SELECT id, entity, " + d.Epoch("due_at") + " FROM (" + source + ") AS due ORDER BY due_at, id"
	var page []dueRow
	last := *at
	read := func(rows *sql.Rows, err error) error {
		return sqldb.EachRow(rows, err, func() error {
			var entity string
			err := rows.Scan(&last.id, &entity, &last.dueAt)
			page = append(page, dueRow{id: last.id, entity: entity})
			return err
		})
	}
	var err error
	if d == sqldb.PostgreSQL && (s.hasBacklog || *at != dueCursor{}) {
		// A backlog can grow before the table's statistics are updated, and PostgreSQL would then sort all of it for
		// each page. The SQL comment keeps this statement from sharing a cached plan with the one in the else branch.
		err = sqldb.InTx(ctx, db, nil, func(tx *sql.Tx) error {
			if _, err := tx.ExecContext(ctx, sqldb.SetLocal(db, "enable_sort = off")); err != nil {
				return err
			}
			return read(tx.QueryContext(ctx, db.Bind(query+" /* by index */"), args...))
		})
	} else {
		err = read(db.QueryContext(ctx, db.Bind(query), args...))
	}
	if err != nil {
		return nil, err
	}
	*at = last
	return page, nil
}

// dueHeads returns the first message of each row's queue if it is due, in the order of the rows.
func (s *DueScanner) dueHeads(ctx context.Context, of []dueRow) ([]dueRow, error) {
	first, err := s.headIDs(ctx, of)
	if err != nil || len(first) == 0 {
		return nil, err
	}
	db := s.table.db
	query := "SELECT " + IdentityColumns(db.Dialect) + ", consumer_name, entity, topic, " + heldSize + fromDueIDs(db.Dialect)
	rows, err := db.QueryContext(ctx, db.Bind(query), db.Dialect.Numbers(slices.Sorted(maps.Values(first))))
	due := map[int64]dueRow{}
	err = sqldb.EachRow(rows, err, func() error {
		var head dueRow
		var handler, topic string
		err := rows.Scan(&head.id, &head.heldAt, &handler, &head.entity, &topic, &head.size)
		// After a failover, a watched id may be another handler's. That is checked here, because a condition in SQL
		// could change the query's plan.
		isOwn := handler == sqldb.EncodeKey(s.handler)
		if isOwn && (s.AcceptTopic == nil || s.AcceptTopic(topic)) {
			due[head.id] = head
		}
		return err
	})
	var heads []dueRow
	for _, row := range of {
		// A message that was given an entity meanwhile is in another queue, and need not be the first of it.
		if head, ok := due[first[row.queue()]]; ok && head.queue() == row.queue() {
			heads = append(heads, head)
		}
	}
	return heads, err
}

// headIDs returns the id of the first message of each row's queue.
func (s *DueScanner) headIDs(ctx context.Context, of []dueRow) (map[QueueID]int64, error) {
	ids := map[QueueID]int64{}
	var entities []sqldb.Row
	for _, row := range of {
		if row.entity == "" {
			ids[row.queue()] = row.id
		} else {
			entities = append(entities, sqldb.Row{Key: row.entity})
		}
	}
	if len(entities) == 0 {
		return ids, nil
	}
	db := s.table.db
	query := "SELECT r.k, " + FirstHeld(db.Dialect, "?", "r.k") + " FROM " + db.Dialect.From()
	rows, err := db.QueryContext(ctx, db.Bind(query), sqldb.EncodeKey(s.handler), db.Dialect.Rows(entities))
	err = sqldb.EachRow(rows, err, func() error {
		var id sql.NullInt64
		var entity string
		err := rows.Scan(&entity, &id)
		if id.Valid {
			ids[QueueID{entity: entity}] = id.Int64
		}
		return err
	})
	return ids, err
}
