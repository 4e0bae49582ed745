package operate

import (
	"cmp"
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Action is what a person can do with messages. Of an entity's held messages it changes the
// first one only. Skip, Drop and Erase can change several that are chosen by their ids, if none
// before them stays.
type Action string

// The actions. None of them publishes anything or runs a handler: the instances that run the
// handlers do the rest, within a second.
const (
	// Retry makes messages due now, ahead of all others. Those behind them follow by themselves.
	Retry Action = "retry"

	// Skip gives messages up: their effects never happen, and their entities go on. One that
	// waits for its predecessor is not given up, but the predecessor is.
	Skip Action = "skip"

	// Drop takes messages with a number away, and their entities wait for another event with it.
	Drop Action = "drop"

	// Restore holds messages again that were skipped or dropped.
	Restore Action = "restore"

	// Erase is Skip without a way back: the payload is deleted, and the key stays.
	Erase Action = "erase"
)

// Irreversible effects need a reason that others can read later.
func (a Action) needsNote() bool { return a == Skip || a == Drop || a == Erase }

// signed checks that others can read later who did it, and why.
func (a Action) signed(person, note string) error {
	switch {
	case strings.TrimSpace(person) == "":
		return fmt.Errorf("%w: %s needs the name of who does it", ErrRefused, a)
	case a.needsNote() && strings.TrimSpace(note) == "":
		return fmt.Errorf("%w: %s needs a note that says why", ErrRefused, a)
	case !storable(person) || !storable(note):
		return fmt.Errorf("%w: name and note must be UTF-8 text without NUL characters", ErrRefused)
	}
	return nil
}

// Plan is what an action would change.
type Plan struct {
	Action   Action
	Filter   Filter    // with the ids of all messages that it would change, up to 10,000
	Count    int       // of these; above 10,000 there may be more
	Messages []Message // the first ones
	Alike    int       // more messages that are held for the same cause as the first one
	Excluded int       // messages that match but are left out for their reason, up to 10,001: see [Preview]
}

// many is how many messages an action changes at most, but for Retry, and how far pages count.
const many = 10_000

// ErrRefused is wrapped by errors about an action that makes no sense.
var ErrRefused = errors.New("operate: refused")

// Preview says what an action would change, and changes nothing. It takes the first 10,000
// messages of the filter; Retry, which gives up nothing, takes all. It returns [ErrRefused] for an action that can't be done with these
// messages, and [ErrNotFound] if there is none with the filter's ids. Erase looks for these among
// the skipped ones too.
//
// Running a message that is held as too_old, effect_unknown, conflict or crashing may repeat an effect or crash the
// process. Retry and Restore take such messages only if the filter has their ids or their reason.
func Preview(ctx context.Context, store *deduplicator.Store, action Action, f Filter) (Plan, error) {
	if !slices.Contains([]Action{Retry, Skip, Drop, Restore, Erase}, action) {
		return Plan{}, fmt.Errorf("%w: action %q must be retry, skip, drop, restore or erase", ErrRefused, action)
	}
	if f.Skipped && action != Restore && action != Erase {
		return Plan{}, fmt.Errorf("%w: skipped messages can be restored or erased", ErrRefused)
	}
	f.Skipped = f.Skipped || action == Restore
	p := Plan{Action: action, Filter: f}
	db := store.Database()
	if err := p.excludeRisky(ctx, db); err != nil {
		return p, err
	}
	limit := many
	if action == Retry {
		limit++
	}
	ids, err := p.ids(ctx, db, limit)
	if err != nil {
		return p, err
	}
	if p.Count = len(ids); p.Count == 0 {
		err := p.explain(ctx, store)
		if action == Erase && !f.Skipped && errors.Is(err, ErrNotFound) {
			f.Skipped = true
			return Preview(ctx, store, action, f)
		}
		return p, err
	}
	if p.Count <= many {
		p.Filter.IDs = ids
	}
	where, args := Filter{IDs: ids[:min(p.Count, 20)]}.where(db.Dialect)
	if p.Messages, err = list(ctx, db, f, where+" ORDER BY h.id", args...); err != nil || f.Skipped || len(p.Messages) == 0 {
		return p, err
	}
	if p.Count == 1 { // what becomes of it depends on the reason
		p.Filter.Reason = p.Messages[0].Reason
	}
	alike := Plan{Filter: Filter{Handler: p.Messages[0].Handler, Reason: p.Messages[0].Reason, Cause: p.Messages[0].Cause}}
	p.Alike, err = alike.count(ctx, db)
	p.Alike = max(p.Alike-p.Count, 0)
	return p, err
}

// excludeRisky narrows a plan that would run messages to those that are safe to run, unless it names the others.
func (p *Plan) excludeRisky(ctx context.Context, db *sqldb.Database) error {
	if p.Action != Retry && p.Action != Restore || len(p.Filter.IDs) > 0 || p.Filter.Reason != "" {
		return nil
	}
	p.Filter.safeOnly = false
	where, args, err := p.where(ctx, db)
	if err != nil {
		return err
	}
	risky, reasons := in(core.RiskyReasons)
	query := "SELECT h.id FROM " + p.Filter.table() + " h WHERE h.reason" + risky + " AND " + where + " LIMIT ?"
	ids, err := read(ctx, db, column[int64], query, append(append(reasons, args...), many+1)...)
	p.Excluded, p.Filter.safeOnly = len(ids), true
	return err
}

func (p Plan) count(ctx context.Context, db *sqldb.Database) (int, error) {
	ids, err := p.ids(ctx, db, many+1)
	return len(ids), err
}

// explain says why none of the messages with the plan's ids can be taken.
func (p Plan) explain(ctx context.Context, store *deduplicator.Store) error {
	if len(p.Filter.IDs) == 0 {
		return nil
	}
	held, err := Held(ctx, store, p.Filter, 0)
	if err != nil {
		return err
	}
	if len(held) == 0 || p.Filter.Skipped {
		return ErrNotFound
	}
	if p.Action == Drop && held[0].Event == 0 {
		return fmt.Errorf("%w: message %d has no number by which another one could take its place; skip it", ErrRefused, held[0].ID)
	}
	first, err := firstHeldID(ctx, store, held[0])
	if err != nil || first == 0 {
		return err
	}
	return fmt.Errorf("%w: message %d is blocked by %d of %s; handle that one first", ErrRefused, held[0].ID, first, held[0].Entity)
}

// firstHeldID returns the id of the first held message of m's entity, or 0 if there is none.
func firstHeldID(ctx context.Context, store *deduplicator.Store, m Message) (int64, error) {
	db := store.Database()
	first, err := list(ctx, db, Filter{capped: true}, "h.id = "+core.FirstHeld(db.Dialect, "?", "?"), m.Handler, m.Entity)
	if err != nil || len(first) == 0 {
		return 0, err
	}
	return first[0].ID, nil
}

// inRow reports whether an action can change several held messages of an entity: those that were chosen one by one.
func (p Plan) inRow() bool {
	return p.Action.needsNote() && !p.Filter.Skipped && len(p.Filter.IDs) > 0
}

// where is the filter's condition, and that of the action. Without one the messages are only counted.
func (p Plan) where(ctx context.Context, db *sqldb.Database) (string, []any, error) {
	firstOnly := p.Filter.onlyFirst() || p.Action != "" && !p.Filter.Skipped && !p.inRow()
	where, args, err := p.Filter.indexed(ctx, db, firstOnly)
	if p.Action == Drop {
		where += " AND h.position > 0"
	}
	return where, args, err
}

// batch is how many messages are changed in a transaction.
const batch = 500

// Do does what a plan of [Preview] says, in transactions of up to 500 messages. Each of them also
// counts its messages in the table actions, under person and note: so what was done before an
// error is recorded. Messages that are being handled at the time are left alone: it returns how
// many these are, and how many it has changed. So are those that can't be restored, with an [ErrRefused]
// after all others are done. Messages that have changed since the preview are neither. Skip, Drop
// and Erase need a note.
func Do(ctx context.Context, store *deduplicator.Store, p Plan, person, note string) (changed, left int, err error) {
	if err := p.Action.signed(person, note); err != nil {
		return 0, 0, err
	}
	if p.Count == 0 { // a filter without ids means all messages
		return 0, 0, nil
	}
	db := store.Database()
	ids, err := p.ids(ctx, db, math.MaxInt32)
	if err != nil {
		return 0, 0, err
	}
	d := deed{Plan: p, db: db, id: newID(), person: person, note: note, selection: short(p.Filter.String(), 200)}
	for part := range slices.Chunk(ids, batch) {
		var n int
		refused := d.refused
		err := sqldb.Retry(ctx, time.Minute, func() (err error) {
			d.refused = refused
			n, err = d.transaction(ctx, part)
			return err
		})
		if err != nil {
			return changed, len(ids) - changed, err
		}
		changed += n
		d.logged = d.logged || n > 0
	}
	return changed, len(ids) - changed, errors.Join(d.refused...)
}

// newID returns an id that grows with the time.
func newID() string { return fmt.Sprintf("%015x-%s", time.Now().UnixMilli(), rand.Text()[:8]) }

// ids returns the first messages of a plan.
func (p Plan) ids(ctx context.Context, db *sqldb.Database, limit int) ([]int64, error) {
	where, args, err := p.where(ctx, db)
	if err != nil {
		return nil, err
	}
	if p.inRow() {
		rows, err := read(ctx, db, scanRow, p.rows(db.Dialect)+where+inTurn, args...)
		var ids []int64
		for _, r := range p.unbroken(rows) {
			ids = append(ids, r.id)
		}
		slices.Sort(ids)
		return ids[:min(len(ids), limit)], err
	}
	return read(ctx, db, func(scan func(...any) error) (id int64, err error) {
		err = scan(&id)
		return id, err
	}, "SELECT h.id FROM "+p.Filter.table()+" h WHERE "+where+" ORDER BY h.id LIMIT ?", append(args, limit)...)
}

// in is the condition that a column has one of some values, with its arguments.
func in[T any](values []T) (condition string, args []any) {
	for _, value := range values {
		args = append(args, value)
	}
	return " IN (?" + strings.Repeat(", ?", len(values)-1) + ")", args
}

// deed is a plan that is being done.
type deed struct {
	Plan
	db           *sqldb.Database
	id           string
	person, note string
	selection    string
	logged       bool
	refused      []error // of the messages that can't be restored
	tx           *sql.Tx
}

func (d *deed) exec(ctx context.Context, query string, args ...any) error {
	_, err := d.tx.ExecContext(ctx, d.db.Bind(query), args...)
	return err
}

// begin begins a transaction with the line in the log. So its first statement writes: a read
// before the write lock would fail on SQLite.
func (d *deed) begin(ctx context.Context) (err error) {
	if d.tx, err = d.db.BeginTx(ctx, d.db.Dialect.ReadCommitted()); err != nil {
		return err
	}
	if d.logged {
		err = d.exec(ctx, "UPDATE {actions} SET messages = messages WHERE id = ?", d.id)
	} else {
		err = d.exec(ctx, "INSERT INTO {actions} (id, acted_at, person, action, selection, messages, note) VALUES (?, "+d.db.Dialect.Now()+", ?, ?, ?, 0, ?)",
			d.id, d.person, string(d.Action), d.selection, d.note)
	}
	if err != nil {
		_ = d.tx.Rollback()
	}
	return err
}

// finish makes messages due and commits.
func (d *deed) finish(ctx context.Context, due []int64, changed int) error {
	if len(due) > 0 {
		retry := d.db.Dialect.ChangeRows("{held_messages}", "id", "due_at = "+core.ManualDueAt(d.db.Dialect))
		if err := d.exec(ctx, retry, d.db.Dialect.Numbers(due)); err != nil {
			return err
		}
	}
	if err := d.exec(ctx, "UPDATE {actions} SET messages = messages + ? WHERE id = ?", changed, d.id); err != nil {
		return err
	}
	return d.tx.Commit()
}

func (d *deed) transaction(ctx context.Context, ids []int64) (changed int, err error) {
	if err := d.begin(ctx); err != nil {
		return 0, err
	}
	defer d.tx.Rollback() //nolint:errcheck // after Commit it does nothing
	chosen, err := d.lock(ctx, ids)
	if err == nil && len(chosen) > 0 && (d.Action == Restore || !d.Filter.Skipped && (d.Action == Skip || d.Action == Erase)) {
		chosen, err = d.lockSequences(ctx, chosen)
	}
	if err != nil || len(chosen) == 0 {
		return 0, err
	}
	due, changed, err := d.change(ctx, chosen)
	if changed == 0 || err != nil {
		return 0, err
	}
	if d.Action == Restore || d.Action != Retry && !d.Filter.Skipped {
		if err := d.wake(ctx, chosen); err != nil {
			return 0, err
		}
	}
	return changed, d.finish(ctx, due, changed)
}

// row is a message that an action may change.
type row struct {
	id              int64
	handler, entity string // as they are stored
	number          int64
	reason          deduplicator.Reason
	before          int // held messages of its entity
}

func scanRow(scan func(...any) error) (r row, err error) {
	err = scan(&r.id, &r.handler, &r.entity, &r.number, &r.reason, &r.before)
	return r, err
}

// inTurn is the order in which the messages of an entity are handled.
const inTurn = " ORDER BY h.consumer_name, h.entity, h.position, h.id"

// rows selects rows of the plan's table, up to the condition.
func (p Plan) rows(d deduplicator.Dialect) string {
	before := "0"
	if !p.Filter.Skipped {
		// Two ranges, because with OR the database reads all messages of the entity.
		const count = "(SELECT COUNT(*) FROM {held_messages} b WHERE b.consumer_name = h.consumer_name AND b.entity = h.entity AND "
		before = "CASE WHEN " + isFirst(d) + " THEN 0 ELSE " +
			count + "b.position < h.position) + " + count + "b.position = h.position AND b.id < h.id) END"
	}
	return "SELECT h.id, h.consumer_name, h.entity, h.position, h.reason, " + before + " FROM " + p.Filter.table() + " h WHERE "
}

// handled reports whether the message is handled after all: its missing predecessor is given up instead.
func (p Plan) handled(r row) bool {
	return p.Action == Skip && r.reason == deduplicator.Missing && r.before == 0
}

// unbroken returns, of rows in their turn, those before which nothing of their entity stays.
func (p Plan) unbroken(rows []row) []row {
	type entity struct{ handler, name string }
	gone := map[entity]int{}
	return slices.DeleteFunc(rows, func(r row) bool {
		e := entity{r.handler, r.entity}
		if r.before > gone[e] {
			return true
		}
		if r.entity != "" && !p.handled(r) {
			gone[e]++
		}
		return false
	})
}

// lock takes those of the messages that nobody has: a running handler has the one that it tries, and those behind it stay too.
func (d *deed) lock(ctx context.Context, ids []int64) (chosen []row, err error) {
	among, args := in(ids)
	query := d.rows(d.db.Dialect) + "h.id" + among + inTurn
	if d.db.Dialect != deduplicator.SQLite {
		query += " FOR UPDATE SKIP LOCKED"
	}
	rows, err := d.tx.QueryContext(ctx, d.db.Bind(query), args...)
	err = sqldb.EachRow(rows, err, func() error {
		r, err := scanRow(rows.Scan)
		if !d.Filter.safeOnly || !slices.Contains(core.RiskyReasons, r.reason) { // The reason may have just changed.
			chosen = append(chosen, r)
		}
		return err
	})
	return d.unbroken(chosen), err
}

// lockSequences keeps the sequences of the messages' entities as they are until the commit. It
// returns those of the messages that are still there and the first of their entity: somebody
// else could have restored one before them, or let the entity go on.
func (d *deed) lockSequences(ctx context.Context, chosen []row) ([]row, error) {
	ids := make([]int64, len(chosen))
	for i, r := range chosen {
		ids[i] = r.id
	}
	among, args := in(ids)
	all := "INSERT INTO {entity_sequences} (consumer_name, entity, last_number) SELECT DISTINCT consumer_name, entity, 0 FROM " + d.Filter.table() +
		" WHERE position > 0 AND id" + among + " ORDER BY 1, 2"
	if err := d.exec(ctx, d.db.Upsert(all, "consumer_name, entity", "last_number = old.last_number", ""), args...); err != nil {
		return nil, err
	}
	return d.lock(ctx, ids)
}

// stored are the columns that a held and a skipped message have in common.
const stored = "id, consumer_name, message_key, entity, position, reason, error, attempts, held_at, topic, uuid, metadata, payload, cause, tries"

// change returns which messages are to be tried now, and how many it has changed.
func (d *deed) change(ctx context.Context, chosen []row) (due []int64, changed int, err error) {
	if d.Action == Restore { // the last event first: an entity goes back step by step
		slices.SortFunc(chosen, func(a, b row) int { return cmp.Compare(b.number, a.number) })
	}
	var gone, unpassed []int64
	for _, r := range chosen {
		switch {
		case d.Action == Retry:
			due = append(due, r.id)
			continue
		case d.Action == Restore:
			if err = d.restore(ctx, r); errors.Is(err, ErrRefused) {
				d.refused = append(d.refused, err)
				continue
			}
		case d.Filter.Skipped, d.Action == Drop, r.number == 0: // nothing waits for its number
		case d.handled(r):
			if _, err := d.pass(ctx, r, 0, r.number-1); err != nil {
				return nil, 0, err
			}
			due = append(due, r.id)
			continue
		default:
			var passed bool
			passed, err = d.pass(ctx, r, r.number-1, r.number) // those before it may still come
			if !passed {
				unpassed = append(unpassed, r.id)
			}
		}
		if err != nil {
			return nil, 0, err
		}
		gone = append(gone, r.id)
	}
	changed = len(due) + len(gone)
	if len(gone) == 0 {
		return due, changed, nil
	}
	if d.Action == Skip || d.Action == Drop {
		if err := d.exec(ctx, "INSERT INTO {skipped_messages} ("+stored+", skipped_at, action) SELECT "+stored+", "+d.db.Dialect.Now()+", ? FROM {held_messages} WHERE "+
			d.db.Dialect.Among("id"), d.id, d.db.Dialect.Numbers(gone)); err != nil {
			return nil, 0, err
		}
	}
	if err := d.recordAsDropped(ctx, unpassed); err != nil {
		return nil, 0, err
	}
	return due, changed, d.exec(ctx, d.db.Dialect.ChangeRows(d.Filter.table(), "id", ""), d.db.Dialect.Numbers(gone))
}

// pass lets the sequence of the message's entity go on after number, if it has come to from at
// least. It reports whether the sequence has advanced.
func (d *deed) pass(ctx context.Context, r row, from, number int64) (bool, error) {
	result, err := d.tx.ExecContext(ctx, d.db.Bind("UPDATE {entity_sequences} SET last_number = ?"+
		" WHERE consumer_name = ? AND entity = ? AND last_number >= ? AND last_number < ?"),
		number, r.handler, r.entity, from, number)
	if err != nil {
		return false, err
	}
	changed, err := result.RowsAffected()
	return changed > 0, err
}

// recordAsDropped is for skipped events that did not advance their sequence: another event has taken their number, or
// still can. Restoring a skipped event rewinds the sequence, which would apply that number twice; restoring a dropped
// event never does.
func (d *deed) recordAsDropped(ctx context.Context, ids []int64) error {
	if d.Action != Skip || len(ids) == 0 {
		return nil
	}
	drop := newID()
	err := d.exec(ctx, "INSERT INTO {actions} (id, acted_at, person, action, selection, messages, note)"+
		" VALUES (?, "+d.db.Dialect.Now()+", ?, ?, ?, 0, ?)",
		drop, d.person, string(Drop), "skipped out of sequence: "+short(Filter{IDs: ids}.String(), 200), d.note)
	if err != nil {
		return err
	}
	among, args := in(ids)
	return d.exec(ctx, "UPDATE {skipped_messages} SET action = ? WHERE id"+among, append([]any{drop}, args...)...)
}

// wake makes the first held message of each row's entity due now, unless it is parked or retried manually. One that
// is due already gets the new time too, because the instances have passed its old one while it was blocked.
func (d *deed) wake(ctx context.Context, changed []row) error {
	dialect, woken := d.db.Dialect, map[queueKey]bool{}
	var heads []int64
	for _, r := range changed {
		queue := queueKey{r.handler, r.entity}
		if r.entity == "" || woken[queue] {
			continue
		}
		woken[queue] = true
		var head sql.NullInt64
		query := d.db.Bind("SELECT " + core.FirstHeld(dialect, "?", "?"))
		if err := d.tx.QueryRowContext(ctx, query, r.handler, r.entity).Scan(&head); err != nil {
			return err
		}
		if head.Valid {
			heads = append(heads, head.Int64)
		}
	}
	if len(heads) == 0 {
		return nil
	}
	set := "due_at = CASE WHEN " + dialect.Epoch("due_at") + " > 0 THEN " + dialect.FromNow(0) + " ELSE due_at END"
	return d.exec(ctx, dialect.ChangeRows("{held_messages}", "id", set), dialect.Numbers(heads))
}

// restore holds a message again, unless its entity went past its number.
func (d *deed) restore(ctx context.Context, r row) error {
	if r.number > 0 {
		var last int64
		var action sql.NullString
		err := d.tx.QueryRowContext(ctx, d.db.Bind("SELECT last_number,"+
			" (SELECT a.action FROM {skipped_messages} s JOIN {actions} a ON a.id = s.action WHERE s.id = ?)"+
			" FROM {entity_sequences} WHERE consumer_name = ? AND entity = ?"), r.id, r.handler, r.entity).Scan(&last, &action)
		if errors.Is(err, sql.ErrNoRows) {
			err = nil
		}
		if err != nil {
			return err
		}
		if last > r.number || last == r.number && Action(action.String) != Skip {
			return fmt.Errorf("%w: message %d is event %d of %s, whose sequence is already at %d", ErrRefused, r.id, r.number, r.entity, last)
		}
		if err := d.exec(ctx, "UPDATE {entity_sequences} SET last_number = ? WHERE consumer_name = ? AND entity = ? AND last_number = ?", r.number-1, r.handler, r.entity, r.number); err != nil {
			return err
		}
	}
	into := "INSERT INTO {held_messages} (" + stored + ", due_at) "
	if d.db.Dialect == deduplicator.PostgreSQL {
		into += "OVERRIDING SYSTEM VALUE "
	}
	return d.exec(ctx, into+"SELECT "+stored+", "+d.db.Dialect.FromNow(0)+" FROM {skipped_messages} WHERE id = ?", r.id)
}

// outcomes are what [outcome] finds out.
var outcomes = map[string]string{
	"worked": "It is no longer held.",
	"failed": "It has failed again.",
	"paused": "Messages of a paused handler wait until it is resumed.",
	"waits":  "No instance has retried it yet; held doctor may say why.",
}

// outcome waits a moment for what becomes of the message of a plan that has made it due. It says
// nothing about several, unless a handler is paused.
func (p Plan) outcome(ctx context.Context, store *deduplicator.Store) string {
	if p.Action != Retry && p.Action != Restore {
		return ""
	}
	paused, err := pauses(ctx, store)
	if err == nil && slices.ContainsFunc(p.Messages, func(m Message) bool { return isPaused(paused, m.Handler) }) {
		return "paused"
	}
	if len(p.Messages) != 1 {
		return ""
	}
	m, gone := p.Messages[0], false
	f := Filter{IDs: []int64{m.ID}}
	if m.Entity != "" { // with those behind it
		f = Filter{Handler: m.Handler, Entity: m.Entity}
	}
	f.capped = true
	for range 10 {
		if !sqldb.Pause(ctx, 200*time.Millisecond) {
			return ""
		}
		held, err := Held(ctx, store, f, 0)
		if err != nil {
			return ""
		}
		n := slices.IndexFunc(held, func(h Message) bool { return h.ID == m.ID })
		switch {
		case n >= 0 && held[n].Tried > m.Tried:
			return "failed"
		case len(held) == 0, gone:
			return "worked"
		}
		gone = n < 0
	}
	return "waits"
}

// Deed is what a person has done.
type Deed struct {
	ID        string    `json:"id"`
	At        time.Time `json:"at"`
	Person    string    `json:"person"`
	Action    Action    `json:"action"`
	Selection string    `json:"selection"`
	Messages  int       `json:"messages"`
	Note      string    `json:"note,omitempty"`
}

// Deeds returns the last things that people have done, the newest first; with ids those alone.
func Deeds(ctx context.Context, store *deduplicator.Store, limit int, ids ...string) ([]Deed, error) {
	db := store.Database()
	where, args := "", []any(nil)
	if len(ids) > 0 {
		where, args = in(ids)
		where = " WHERE id" + where
	}
	return read(ctx, db, func(scan func(...any) error) (d Deed, err error) {
		var at int64
		err = scan(&d.ID, &at, &d.Person, &d.Action, &d.Selection, &d.Messages, &d.Note)
		d.At = when(at)
		return d, err
	}, "SELECT id, "+db.Dialect.Epoch("acted_at")+", person, action, selection, messages, note FROM {actions}"+where+" ORDER BY id DESC LIMIT ?", append(args, limit)...)
}
