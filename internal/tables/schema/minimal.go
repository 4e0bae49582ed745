package schema

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// A store with the option MinimalTables has only two of step 1's tables, and records no step. To every release of this
// library, that looks like an interrupted step 1, so an instance without the option creates the other tables. That can
// happen at any time, while instances with the option keep running. So there are two ways to check for those tables:
//
//   - A feature that cannot work without the other tables asks [NeedFirstStep], or [sqldb.NeedAllTables] if it also
//     needs the later steps. Their answers are fixed at Open.
//   - Code that must respect what other instances have stored in those tables asks [HasAllTables] each time.

// Minimal is the step of a store that has only the tables for keys and versions.
const Minimal = 0

// ErrMinimal is the error of a feature that needs tables which a minimal store lacks.
var ErrMinimal = fmt.Errorf("%w: deduplicator.MinimalTables has tables only for keys and versions: remove that option, "+
	"and Open adds the other tables; without DDL permission, first apply the SQL of deduplicator.Schema", errs.ErrSchema)

// NeedFirstStep returns [ErrMinimal] if the store was opened with only the tables for keys and versions.
func NeedFirstStep(db *sqldb.Database) error {
	if errors.Is(sqldb.NeedAllTables(db), ErrMinimal) {
		return ErrMinimal
	}
	return nil
}

// LastTable is the table that step 1 creates last. No instance can use the others before it exists.
const LastTable = "external_effects"

// HasAllTables reports whether the tables of step 1 exist now. It queries the database, through the given pool or
// transaction, only if the store was minimal when it was opened.
func HasAllTables(ctx context.Context, db *sqldb.Database, through sqldb.Querier) (bool, error) {
	if NeedFirstStep(db) == nil {
		return true, nil
	}
	return hasLastTable(ctx, db, through)
}

func hasLastTable(ctx context.Context, db *sqldb.Database, through sqldb.Querier) (bool, error) {
	columns, err := sqldb.Catalog{Querier: through, Dialect: db.Dialect}.Columns(ctx, db.Table(LastTable))
	// Check the columns, because the application may have its own table of that name.
	return columns.Has("consumer_name", "message_key", "first_tried_at"), err
}

// minimalStep returns the part of step 1 that a minimal store has.
func minimalStep(dialect sqldb.Dialect) Step {
	statements := slices.DeleteFunc(sqldb.Statements(Steps(dialect)[0].DDL), func(statement string) bool {
		return !strings.Contains(statement, "{processed_messages}") && !strings.Contains(statement, "{entity_versions}")
	})
	return Step{Number: Minimal, DDL: strings.Join(statements, ";\n\n") + ";\n"}
}

// findMinimal reports whether a database without a recorded step has either a minimal store or no store. If it finds a
// minimal store, it confines the migration to that store's schema. Otherwise a changed search path would lead to new
// tables without the keys.
func (m *migrator) findMinimal(ctx context.Context) (bool, error) {
	if hasAll, err := hasLastTable(ctx, m.db, m.db); hasAll || err != nil {
		return false, err
	}
	return true, m.locateIfPresent(ctx, m.db.Table)
}

// LocateMinimal confines db to the schema of its minimal store, if another schema of PostgreSQL's search path has a
// full store. The full store's tables and recorded step would otherwise be mistaken for the minimal store's.
func LocateMinimal(ctx context.Context, db *sqldb.Database) error {
	if db.Dialect != sqldb.PostgreSQL {
		return nil
	}
	if seesAll, err := hasLastTable(ctx, db, db); !seesAll || err != nil {
		return err
	}
	home := *db
	switch err := home.Locate(ctx, "processed_messages"); {
	case errors.Is(err, sql.ErrNoRows):
		// The table of keys is missing, which the migration reports.
		return nil
	case err != nil:
		return err
	}
	if hasAll, err := hasLastTable(ctx, &home, &home); hasAll || err != nil {
		return err
	}
	m := migrator{db: db}
	return m.locateIfPresent(ctx, home.Table)
}

// locateIfPresent confines m.db to the schema of processed_messages, if both tables of a minimal store exist under the
// names that qualify returns.
func (m *migrator) locateIfPresent(ctx context.Context, qualify func(string) string) error {
	tables := minimalStep(m.db.Dialect).tables()
	found, err := m.survey(ctx, tables, qualify)
	if err != nil || len(found.present) < len(tables) {
		return err
	}
	return m.db.Locate(ctx, "processed_messages")
}
