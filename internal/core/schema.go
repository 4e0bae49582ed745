package core

import (
	"embed"
	"fmt"
	"regexp"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Each file is a list of steps that begin with "-- step N". A released step never changes, earlier releases must run
// on the result of a new one, and this release must run without it: see [Store.SchemaStep].
// [sqldb.Migration.Run] says which statements a step may contain.
//
//go:embed schema/*.sql
var schemas embed.FS

// schemaStep is one migration.
type schemaStep struct {
	number int
	ddl    string // with names in braces, for Bind
}

// schemaTable is a table as the step that creates it defines it.
type schemaTable struct {
	name     string // without the prefix
	columns  []string
	writable []string // the columns that the database does not generate
}

// LatestSchemaStep returns the number of the last step that this release has.
func LatestSchemaStep() int { return len(schemaSteps(sqldb.PostgreSQL)) }

// Schema returns the statements of all steps from the given one on. Its arguments must be valid.
func Schema(dialect sqldb.Dialect, from int, cfg Config) string {
	db := &sqldb.Database{Dialect: dialect, Prefix: cfg.Prefix}
	var scripts []string
	for _, step := range schemaSteps(dialect)[from-1:] {
		scripts = append(scripts, step.script(db, cfg))
	}
	if from == 1 && cfg.Retention > 0 {
		scripts = append(scripts, ageIndex(db)+";\n")
	}
	return strings.Join(scripts, "\n")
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

func schemaSteps(dialect sqldb.Dialect) []schemaStep {
	text, err := schemas.ReadFile("schema/" + string(dialect) + ".sql")
	if err != nil {
		panic(err) // Each dialect has its file.
	}
	var steps []schemaStep
	for i, part := range strings.Split(string(text), "-- step ")[1:] {
		_, ddl, _ := strings.Cut(part, "\n")
		steps = append(steps, schemaStep{number: i + 1, ddl: strings.TrimSpace(ddl)})
	}
	return steps
}

// script returns the statements that apply the step. The last one records it.
func (s schemaStep) script(db *sqldb.Database, cfg Config) string {
	const record = "INSERT INTO {schema_steps} (step) SELECT %[1]d" +
		" WHERE NOT EXISTS (SELECT 1 FROM {schema_steps} WHERE step = %[1]d);\n"
	script := db.Bind(s.ddl + "\n\n" + fmt.Sprintf(record, s.number))
	if s.number > 1 {
		return script
	}
	script = db.Bind("CREATE TABLE IF NOT EXISTS {schema_steps} (step integer PRIMARY KEY);\n\n") + script
	if cfg.Partitions { // The step then finds processed_messages, and leaves it as it is.
		script = ring(db, cfg) + script
	}
	return script
}

var tablePattern = regexp.MustCompile(`(?s)^CREATE TABLE IF NOT EXISTS \{([a-z_]+)\} \((.*?)\n\)`)

// tables returns the tables that the step creates.
func (s schemaStep) tables() []schemaTable {
	var tables []schemaTable
	for _, statement := range sqldb.Statements(s.ddl) {
		match := tablePattern.FindStringSubmatch(statement)
		if match == nil {
			continue
		}
		table := schemaTable{name: match[1]}
		for line := range strings.Lines(match[2]) {
			column, definition, _ := strings.Cut(strings.TrimSpace(line), " ")
			if column == "" || column != strings.ToLower(column) {
				continue // It is a key or an index.
			}
			table.columns = append(table.columns, column)
			if !strings.Contains(definition, "IDENTITY") && !strings.Contains(definition, "AUTO_INCREMENT") {
				table.writable = append(table.writable, column)
			}
		}
		tables = append(tables, table)
	}
	return tables
}
