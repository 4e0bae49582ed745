package core

import (
	"context"
	"database/sql"
	"embed"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

//go:embed schema/*.sql
var schemas embed.FS

const stepsTable = "schema_steps"

// Schema is deduplicator.Schema, with options that are valid.
func Schema(dialect sqldb.Dialect, cfg Config) string {
	db := &sqldb.Database{Dialect: dialect, Prefix: cfg.Prefix}
	var b strings.Builder
	for _, step := range steps(db, cfg) {
		b.WriteString(step)
	}
	if cfg.Retention > 0 {
		b.WriteString("\n" + ageIndex(db) + ";\n")
	}
	return b.String()
}

// ageIndex creates the index by which old keys are found. Without a retention nobody needs it,
// and each message would pay for it.
func ageIndex(db *sqldb.Database) string {
	create := "CREATE INDEX IF NOT EXISTS"
	if db.Dialect == sqldb.MySQL { // MariaDB has more
		create = "CREATE INDEX"
	}
	return db.Bind(create + " {index:processed_messages_age} ON {processed_messages} (consumer_name, processed_at)")
}

// steps returns the numbered steps from no tables to the present ones. A step never
// changes once it was released, and the code of the step before must run on its result.
func steps(db *sqldb.Database, cfg Config) []string {
	text, err := schemas.ReadFile("schema/" + string(db.Dialect) + ".sql")
	if err != nil {
		panic(err) // each dialect has its file
	}
	parts := strings.Split(string(text), "-- step ")[1:]
	all := make([]string, len(parts))
	for i, part := range parts {
		_, statements, _ := strings.Cut(part, "\n")
		note := "INSERT INTO {" + stepsTable + "} (step) SELECT " + strconv.Itoa(i+1) +
			" WHERE NOT EXISTS (SELECT 1 FROM {" + stepsTable + "} WHERE step = " + strconv.Itoa(i+1) + ");\n"
		if i == 0 {
			statements = "CREATE TABLE IF NOT EXISTS {" + stepsTable + "} (step integer PRIMARY KEY);\n\n" + statements
		}
		all[i] = db.Bind(statements + "\n" + note)
	}
	if cfg.Partitions { // the step finds the table, and leaves it
		all[0] = ring(db, cfg) + all[0]
	}
	return all
}

// upgrade runs the steps that the database has not seen.
func upgrade(ctx context.Context, db *sqldb.Database, cfg Config) error {
	all := steps(db, cfg)
	var done sql.NullInt64
	err := db.QueryRowContext(ctx, db.Bind("SELECT MAX(step) FROM {"+stepsTable+"}")).Scan(&done)
	if err != nil {
		done.Int64 = 0 // not there yet, or check says what is wrong
	}
	if int(done.Int64) < len(all) {
		err = sqldb.Apply(ctx, db.DB, db.Dialect, strings.Join(all[done.Int64:], ""))
	}
	if missing := check(ctx, db); missing != nil {
		if err != nil { // the cause first: there can be many tables
			return fmt.Errorf("deduplicator: the tables can't be created: %w\n%w", err, missing)
		}
		return missing
	}
	if cfg.Retention == 0 {
		return nil
	}
	if db.Dialect == sqldb.MySQL { // who may not create the index is told so although it is there
		if _, err := db.ExecContext(ctx, db.Bind("SELECT 1 FROM {processed_messages} FORCE INDEX ({index:processed_messages_age}) WHERE 1 = 0")); err == nil {
			return nil
		}
	}
	if err := sqldb.Apply(ctx, db.DB, db.Dialect, ageIndex(db)); err != nil && !sqldb.IsDuplicateIndex(err) {
		return fmt.Errorf("%w: Retention needs an index: %s: %w", ErrSchema, ageIndex(db), err)
	}
	return nil
}

var tablePattern = regexp.MustCompile(`(?s)CREATE TABLE IF NOT EXISTS \{([a-z_]+)\} \((.*?)\n\)`)

// check reads each column of each table, and changes nothing in each of the ways in which the
// store does change them: so missing rights are found too.
func check(ctx context.Context, db *sqldb.Database) error {
	text, _ := schemas.ReadFile("schema/" + string(db.Dialect) + ".sql") // steps has read it
	var errs []error
	for _, table := range tablePattern.FindAllStringSubmatch(string(text), -1) {
		var columns, given []string // given: not by the database
		for line := range strings.Lines(table[2]) {
			column, kind, _ := strings.Cut(strings.TrimSpace(line), " ")
			if column == "" || column != strings.ToLower(column) {
				continue // a key or an index
			}
			if columns = append(columns, column); !strings.Contains(kind, "IDENTITY") && !strings.Contains(kind, "AUTO_INCREMENT") {
				given = append(given, column)
			}
		}
		name, all := "{"+table[1]+"}", strings.Join(given, ", ")
		rows, err := db.QueryContext(ctx, db.Bind("SELECT "+strings.Join(columns, ", ")+" FROM "+name+" WHERE 1 = 0"))
		if err == nil {
			err = errors.Join(rows.Err(), rows.Close())
		}
		for _, change := range []string{
			"INSERT INTO " + name + " (" + all + ") SELECT " + all + " FROM " + name + " WHERE 1 = 0",
			"UPDATE " + name + " SET " + given[0] + " = " + given[0] + " WHERE 1 = 0",
			"DELETE FROM " + name + " WHERE 1 = 0",
		} {
			if err == nil && db.Dialect != sqldb.SQLite { // which has no rights, and one writer
				_, err = db.ExecContext(ctx, db.Bind(change))
			}
		}
		if err != nil && !sqldb.Answered(err) {
			return fmt.Errorf("%w: %w", ErrUnavailable, err)
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("table %s: %w", db.Prefix+table[1], err))
		}
	}
	if len(errs) == 0 {
		return nil
	}
	return fmt.Errorf("%w: the service needs SELECT, INSERT, UPDATE and DELETE on tables that deduplicator.Open creates, or the statements of deduplicator.Schema; "+
		"choose another deduplicator.Prefix if a table of that name is not of this module, and create its schema if it has one:\n%w", ErrSchema, errors.Join(errs...))
}
