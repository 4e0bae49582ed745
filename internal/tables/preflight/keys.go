package preflight

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/schema"
)

// ChangedKeys returns a warning for each table of a schema step whose primary key is missing or changed. It reads only
// the catalog, and needs no permission beyond SELECT on the tables.
func ChangedKeys(ctx context.Context, db *sqldb.Database, step int) (warnings []string, err error) {
	wanted := schema.PrimaryKeys(db.Dialect, step)
	tables := make([]string, len(wanted))
	for i, key := range wanted {
		tables[i] = key.Table
	}
	found, err := sqldb.UniqueKeys(ctx, db, tables)
	if err != nil {
		return nil, err
	}
	for _, key := range wanted {
		isChanged := func(table sqldb.KeyedTable) bool { return table.Name == key.Table && !enforces(table.Keys, key) }
		if slices.ContainsFunc(found, isChanged) {
			warnings = append(warnings, fmt.Sprintf("table %s lacks its primary key (%s), or has a changed one, or has a "+
				"unique index that refuses more rows than that key, so effects can be doubled or lost, or messages can wait; "+
				"repair it by docs/operations/databases.md#a-changed-primary-key",
				db.Prefix+key.Table, strings.Join(key.Columns, ", ")))
		}
	}
	return warnings, nil
}

// enforces reports whether a table's unique keys refuse exactly the rows that the wanted key would. A wider key lets
// duplicates in, and a narrower one mistakes different rows for duplicates. A key on other columns, such as an added
// id, does neither.
func enforces(found []sqldb.UniqueKey, wanted schema.PrimaryKey) (isEnforced bool) {
	for _, key := range found {
		hasAll := key.Columns.Has(wanted.Columns...) && !key.IsLossy
		hasOthers := !sqldb.Columns(wanted.Columns).Has(key.Columns...)
		if !hasAll && !hasOthers {
			return false
		}
		isEnforced = isEnforced || hasAll && (!hasOthers || wanted.IsGenerated)
	}
	return isEnforced
}
