package guards

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// A transaction group locks its entities' rows with one statement before its first event, and saves their states with
// another after its last. An event that is stale, or gets no turn, must leave its entity's version and stamp as they are.
//
// On PostgreSQL, the first statement also raises each row to the entity's highest event, and returns the state that it has
// replaced. So the second is needed only if such an event is not admitted. Other servers cannot return that state.

// groupStatements are the statements for several events.
type groupStatements struct {
	raisesAhead bool            // lock is PostgreSQL's
	lock        versionsUpsert  // It returns at least the rows that an event does not exceed, unless read has a text.
	read        sqldb.Statement // MySQL only
	save        versionsUpsert
}

func newGroupStatements(db *sqldb.Database) groupStatements {
	if db.Dialect == sqldb.PostgreSQL && !sqldb.IsCitus(db) {
		// Before version 18, RETURNING cannot see a row's old values. The condition, which runs just before it and with the
		// row locked, passes them on in a setting of the transaction. An inserted row finds an earlier row's values there.
		const (
			remember = "set_config('watermill_idempotent.replaced'," +
				" old.version || ' ' || COALESCE(old.previous, 0) || ' ' || old.entity, true) IS NOT NULL"
			recall = " RETURNING COALESCE(current_setting('watermill_idempotent.replaced', true), '')"
		)
		return groupStatements{
			raisesAhead: true,
			lock:        newVersionsUpsert(db, setNewer, remember, recall),
			save:        newVersionsUpsert(db, "version = new.version, previous = new.previous", "", ""),
		}
	}
	// Here the proposed rows have the version noVersion, and the entity's lowest new version as previous.
	const isReached = "old.version >= new.previous"
	s := groupStatements{save: newVersionsUpsert(db, setNewer, isNewer, "")}
	if db.Dialect == sqldb.MySQL {
		s.lock = newVersionsUpsert(db, "version = old.version + CASE WHEN "+isReached+" THEN KEEP ELSE 0 END", "", "")
		s.read.Text = db.Bind(db.Dialect.Find("entity, version, previous", "{entity_versions}", "entity") + fresh)
	} else {
		s.lock = newVersionsUpsert(db, "version = old.version", isReached, " RETURNING entity, version, previous")
	}
	return s
}

// noVersion is the version in the row of an entity that has had no event.
const noVersion = -1

// event is what a message says of itself, or why it can't be read.
type event struct {
	entity string
	state  state
	err    error
}

func (g *stale) Together(ctx context.Context, tx *sql.Tx, handler string, msgs []*message.Message) (Judge, error) {
	handler = sqldb.EncodeKey(handler)
	proposed := make(map[string]state, len(msgs))         // by entity
	events := make(map[*message.Message]event, len(msgs)) // each is read once: that may parse its payload
	for _, msg := range msgs {
		entity, own, err := g.judged(msg)
		if events[msg] = (event{entity, own, err}); err == nil { // Admit reports errors.
			g.group.propose(proposed, entity, own)
		}
	}
	stored, err := g.group.lockRows(ctx, tx, handler, proposed)
	if err != nil {
		return Judge{}, fmt.Errorf("ordering: compare versions: %w", err)
	}
	unsaved := g.group.undoRaise(proposed, stored)
	return Judge{
		Admit: func(_ context.Context, msg *message.Message) error {
			e := events[msg]
			if last, isKnown := stored[e.entity]; isKnown && e.err == nil {
				e.err = e.state.after(last)
			}
			if e.err != nil {
				return e.err
			}
			stored[e.entity], unsaved[e.entity] = e.state, e.state
			if isInItsRow := e.state == proposed[e.entity]; isInItsRow {
				delete(unsaved, e.entity)
			}
			return nil
		},
		Save: func(ctx context.Context, tx *sql.Tx) error {
			if len(unsaved) == 0 {
				return nil
			}
			save, args := g.group.save.of(handler, unsaved)
			if _, err := save.ExecTx(ctx, tx, args...); err != nil {
				return fmt.Errorf("ordering: write versions: %w", err)
			}
			return nil
		},
	}, nil
}

// propose adds an event to the rows that the statement lock proposes.
func (s *groupStatements) propose(proposed map[string]state, entity string, own state) {
	other, again := proposed[entity]
	switch {
	case s.raisesAhead && (!again || own.version > other.version):
		proposed[entity] = own
	case !s.raisesAhead && (!again || own.version < other.stamp.Int64):
		proposed[entity] = state{version: noVersion, stamp: sql.NullInt64{Int64: own.version, Valid: true}}
	}
}

// undoRaise returns the former states of the rows that the statement lock has raised.
func (s *groupStatements) undoRaise(proposed, stored map[string]state) map[string]state {
	former := make(map[string]state, len(proposed))
	for entity, own := range proposed {
		last, isKnown := stored[entity]
		if !isKnown {
			last = state{version: noVersion}
		}
		if own.version > last.version {
			former[entity] = last
		}
	}
	return former
}

// lockRows locks the rows of entities, and returns the states that they had. Unless it raises them, an entity may be
// missing if all its new versions are higher.
func (s *groupStatements) lockRows(
	ctx context.Context, tx *sql.Tx, handler string, proposed map[string]state,
) (map[string]state, error) {
	stored := make(map[string]state, len(proposed))
	if len(proposed) == 0 {
		return stored, nil
	}
	query, args := s.lock.of(handler, proposed)
	if s.read.Text != "" {
		result, err := query.ExecTx(ctx, tx, args...)
		if err != nil {
			return nil, err
		}
		if mark, err := result.LastInsertId(); err != nil || mark == 0 { // see sqldb.KeepRow
			return stored, err
		}
		query = &s.read
		slices.Reverse(args) // This statement has the rows as its first parameter, and the handler second.
	}
	found, err := query.QueryTx(ctx, tx, args...)
	err = sqldb.EachRow(found, err, func() error {
		if s.raisesAhead {
			return scanReplaced(found, stored)
		}
		var entity string
		var row state
		err := found.Scan(&entity, &row.version, &row.stamp)
		stored[entity] = row
		return err
	})
	return stored, err
}

// scanReplaced adds a row of PostgreSQL's statement lock to stored. The row is empty, or has a version, a stamp and an entity.
func scanReplaced(found *sql.Rows, stored map[string]state) error {
	var replaced string
	if err := found.Scan(&replaced); err != nil || replaced == "" {
		return err
	}
	version, rest, _ := strings.Cut(replaced, " ")
	stamp, entity, _ := strings.Cut(rest, " ")
	var row state
	var err error
	if row.version, err = strconv.ParseInt(version, 10, 64); err == nil {
		err = row.stamp.Scan(stamp)
	}
	stored[entity] = row
	return err
}

// versionsUpsert proposes a row for each of several entities.
type versionsUpsert struct {
	db                    *sqldb.Database
	set, where, returning string
	fromRows              sqldb.Statement // Its parameters are the handler and the encoded rows.
}

func newVersionsUpsert(db *sqldb.Database, set, where, returning string) versionsUpsert {
	u := versionsUpsert{db: db, set: set, where: where, returning: returning}
	u.fromRows.Text = u.text("SELECT ?, r.k, r.n, COALESCE(r.m, 0) FROM " + db.Dialect.From() + " WHERE true")
	return u
}

func (u *versionsUpsert) text(source string) string {
	return u.db.Upsert(insertVersions+source, versionsKey, u.set, u.where) + u.returning
}

// of returns the statement for some entities of an encoded handler, and its arguments. A missing stamp becomes 0.
func (u *versionsUpsert) of(handler string, states map[string]state) (*sqldb.Statement, []any) {
	rows := make([]sqldb.Row, 0, len(states))
	for entity, s := range states {
		rows = append(rows, sqldb.Row{Key: entity, Number: s.version, Lowest: s.stamp.Int64})
	}
	if !sqldb.IsCitus(u.db) {
		return &u.fromRows, []any{handler, u.db.Dialect.Rows(rows)}
	}
	values, args := sqldb.ValuesClause(rows, "(?, ?, ?, ?)", func(row sqldb.Row) []any {
		return []any{handler, row.Key, row.Number, row.Lowest}
	})
	return &sqldb.Statement{Text: u.text(values)}, args
}
