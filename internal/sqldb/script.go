package sqldb

import (
	"context"
	"regexp"
	"strings"
)

var comment = regexp.MustCompile(`[ \t]*--.*`)

// Statements splits one of this module's scripts, and removes its comments. String literals in the script must
// contain neither a semicolon nor two hyphens.
func Statements(script string) []string {
	var statements []string
	for statement := range strings.SplitSeq(comment.ReplaceAllString(script, ""), ";") {
		statement = strings.TrimSpace(statement)
		if statement != "" {
			statements = append(statements, statement)
		}
	}
	return statements
}

var (
	createIndex = regexp.MustCompile(`^CREATE (?:UNIQUE )?INDEX (?:IF NOT EXISTS )?(\S+)\s+ON (\S+)`)
	addColumn   = regexp.MustCompile(`^ALTER TABLE (\S+)\s+ADD COLUMN (?:IF NOT EXISTS )?(\w+)`)
)

// Applied reports whether statement creates an index or adds a column that exists. IF NOT EXISTS is no substitute:
// MySQL and SQLite lack it in places, and PostgreSQL locks the table before it looks.
func (c Catalog) Applied(ctx context.Context, statement string) (bool, error) {
	if names := createIndex.FindStringSubmatch(statement); names != nil {
		return c.HasIndex(ctx, names[2], names[1])
	}
	if names := addColumn.FindStringSubmatch(statement); names != nil {
		columns, err := c.Columns(ctx, names[1])
		return columns.Has(names[2]), err
	}
	return false, nil
}
