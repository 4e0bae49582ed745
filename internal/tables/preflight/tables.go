package preflight

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/schema"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// transactionalTables are the store's tables whose rows must be committed and rolled back together with an effect.
var transactionalTables = []string{
	"processed_messages", "held_messages", "skipped_messages", "output_messages",
	"entity_versions", "entity_sequences", "producer_streams", "scheduled_messages",
}

func (c *checker) transactionalTables() []string {
	// Keep only the tables of the store's schema step. A table with any other name may be the application's.
	own := schema.Tables(c.db.Dialect, c.step)
	return slices.DeleteFunc(slices.Clone(transactionalTables), func(name string) bool { return !slices.Contains(own, name) })
}

// CheckTables refuses or warns of tables that are stored in a way that voids a guarantee. It must run after the
// migration to step, and returns [errs.ErrSchema] or an error of [CheckServer].
func CheckTables(ctx context.Context, db *sqldb.Database, options Options, step int, warn func(text string)) error {
	c := checker{db: db, options: options, warn: warn, step: step}
	switch c.db.Dialect {
	case sqldb.MySQL:
		return c.checkEngines(ctx)
	case sqldb.PostgreSQL:
		if err := c.checkCitusLayout(ctx); err != nil {
			return err
		}
		if err := c.checkUnlogged(ctx); err != nil || step == schema.Minimal {
			return err
		}
		return CheckIdentities(ctx, c.db, c.warn)
	default:
		if err := sqldb.CheckMemory(ctx, c.db.DB); err != nil {
			return sqldb.Unusable(err)
		}
		return nil
	}
}

// checkEngines looks for tables that cannot roll back. Those of the application are harmless if no handler writes them.
func (c *checker) checkEngines(ctx context.Context) error {
	database := strings.TrimSuffix(strings.TrimSuffix(c.db.Prefix, sqldb.Base(c.db.Prefix)), ".")
	tables, err := sqldb.NonTransactionalTables(ctx, c.db, database)
	var own, others []string
	for _, table := range tables {
		isOwn := func(name string) bool { return c.db.Table(name) == c.db.Dialect.Quote(table.Schema+"."+table.Name) }
		if slices.ContainsFunc(c.transactionalTables(), isOwn) {
			own = append(own, table.Name+" ("+table.Engine+")")
		} else {
			others = append(others, text.Quote(table.Name)+" ("+table.Engine+")")
		}
	}
	const remedy = "run ALTER TABLE ... ENGINE = InnoDB"
	switch {
	case err != nil:
		return sqldb.Unusable(err)
	case len(own) > 0:
		return fmt.Errorf("%w: %s cannot roll back, so failed messages would be lost; %s", errs.ErrSchema, tableList(own), remedy)
	case len(others) > 0:
		c.warn(tableList(others) + " cannot roll back: what a handler writes there is repeated on each retry; " + remedy)
	}
	return nil
}

func (c *checker) checkUnlogged(ctx context.Context) error {
	names := []string{c.db.Table("external_effects")}
	for _, name := range c.transactionalTables() {
		names = append(names, c.db.Table(name))
	}
	unlogged, err := sqldb.UnloggedTables(ctx, c.db, names)
	if err != nil {
		return sqldb.Unusable(err)
	}
	if len(unlogged) > 0 {
		c.warn("a crash or failover empties the unlogged " + tableList(unlogged) +
			", which loses messages or repeats effects; run ALTER TABLE ... SET LOGGED")
	}
	return nil
}

// tableList names the first few of some tables.
func tableList(tables []string) string {
	const most = 5
	switch {
	case len(tables) == 1:
		return "table " + tables[0]
	case len(tables) > most:
		return fmt.Sprintf("tables %s and %d more", strings.Join(tables[:most], ", "), len(tables)-most)
	}
	return "tables " + strings.Join(tables, ", ")
}

// identityColumn is a column whose generated numbers give stored messages their order.
type identityColumn struct {
	table, column string
	archive       string // a table whose rows may keep the numbers of rows that were deleted from table
	emptyRow      string // the columns and values for inserting a dummy row
}

var identityColumns = []identityColumn{{
	table: "held_messages", column: "id", archive: "skipped_messages",
	emptyRow: "(consumer_name, message_key, entity, position, reason, error, attempts, held_at, topic, uuid, metadata, payload)" +
		" VALUES ('', '', '', 0, '', '', 0, now(), '', '', '', '')",
}, {
	table: "output_messages", column: "number", archive: "output_messages",
	emptyRow: "(consumer_name, entity, topic, uuid, metadata, payload, stored_at, due_at)" +
		" VALUES ('', '', '', '', '', '', now(), now())",
}}

// CheckIdentities checks that PostgreSQL numbers held messages and outputs in ascending order. It returns [errs.ErrSchema]
// for a sequence that is behind its table, as after logical replication, and warns of one that caches numbers.
// Tables that do not exist are skipped.
func CheckIdentities(ctx context.Context, db *sqldb.Database, warn func(text string)) error {
	for _, identity := range identityColumns {
		err := identity.check(ctx, db, warn)
		switch {
		case errors.Is(err, errs.ErrSchema):
			return err
		case err != nil && !errors.Is(err, sql.ErrNoRows) && !sqldb.PermissionDenied(err):
			// A missing permission is not reported, because the operators' console may have read-only access.
			return sqldb.Unusable(err)
		}
	}
	return nil
}

func (c identityColumn) check(ctx context.Context, db *sqldb.Database, warn func(string)) error {
	table := db.Table(c.table)
	var sequence string
	var ascending bool
	err := db.QueryRowContext(ctx, "SELECT seqrelid::regclass::text, seqcache = 1 AND seqincrement > 0 FROM pg_sequence"+
		" WHERE seqrelid = to_regclass(pg_get_serial_sequence(to_regclass($1)::text, $2))", table, c.column).
		Scan(&sequence, &ascending)
	if err != nil {
		return err
	}
	if !ascending {
		warn(fmt.Sprintf("the sequence of %s is cached or descending, so the messages of an entity can be reordered; "+
			"run ALTER SEQUENCE %s CACHE 1 INCREMENT 1", table, sequence))
		return nil
	}

	// The rows are read before the sequence, because other instances keep inserting.
	var stored, archived int64
	highest := "(SELECT COALESCE(MAX(" + c.column + "), 0) FROM "
	err = db.QueryRowContext(ctx, "SELECT "+highest+table+"), "+highest+db.Table(c.archive)+")").Scan(&stored, &archived)
	used := max(stored, archived)
	if err != nil || used == 0 {
		return err
	}
	next, err := c.next(ctx, db, sequence)
	if err != nil || next > used {
		return err
	}
	problem := fmt.Sprintf("the sequence of %s is behind the stored rows, as after logical replication or a restore, so "+
		"new messages would overtake them or collide with them; run ALTER SEQUENCE %s RESTART %d", table, sequence, used+1)
	if next <= stored {
		return fmt.Errorf("%w: %s", errs.ErrSchema, problem)
	}
	warn(problem)
	return nil
}

// next returns the number that a new row gets, or 0 if that number is taken.
func (c identityColumn) next(ctx context.Context, db *sqldb.Database, sequence string) (next int64, err error) {
	err = db.QueryRowContext(ctx, "SELECT last_value + is_called::int FROM "+sequence).Scan(&next)
	if !sqldb.PermissionDenied(err) {
		return next, err
	}
	// The role may not read the sequence. Insert a row and roll it back instead, which needs no permission on the sequence.
	tx, err := sqldb.Begin(ctx, db, nil)
	if err != nil {
		return 0, err
	}
	defer tx.Rollback() //nolint:errcheck // The row is never committed.
	insert := db.Bind("INSERT INTO {" + c.table + "} " + c.emptyRow + " ON CONFLICT DO NOTHING RETURNING " + c.column)
	err = tx.QueryRowContext(ctx, insert).Scan(&next)
	if errors.Is(err, sql.ErrNoRows) {
		return 0, nil
	}
	return next, err
}
