package sqldb

import (
	"context"
	"encoding/json"
	"slices"
	"strconv"
	"strings"
)

// UniqueKey is a primary key or a unique index.
type UniqueKey struct {
	Columns Columns

	// IsLossy says that the key can treat different values as equal. Either it stores only a prefix of long values, as
	// MySQL allows, or its collation or type ignores case or accents.
	IsLossy bool

	name string
}

// KeyedTable is one of this module's tables, or one partition of it, with its unique keys.
type KeyedTable struct {
	Name string // without the prefix
	Keys []UniqueKey

	partition string
}

// keyColumn is one column of a unique key, as read from the catalog. If key is empty, the row says only that the table
// exists.
type keyColumn struct {
	table, partition, key, column string
	isLossy                       bool
}

// postgresKeys leaves out the indexes that ON CONFLICT cannot use. Under the option Partitions, only the partitions of
// processed_messages have keys.
const postgresKeys = `SELECT t.name, COALESCE(h.inhrelid::text, ''), COALESCE(i.indexrelid::text, ''), COALESCE(a.attname::text, ''),
		EXISTS (SELECT FROM pg_collation l WHERE l.oid = ANY (i.indcollation::oid[] || a.attcollation) AND NOT l.collisdeterministic)
		OR EXISTS (SELECT FROM pg_type y WHERE y.oid = a.atttypid AND y.typname = 'citext')
	FROM json_each_text(CAST(CAST(? AS text) AS json)) AS t (name, quoted)
	JOIN pg_class c ON c.oid = to_regclass(t.quoted) AND c.relkind IN ('r', 'p')
	LEFT JOIN pg_inherits h ON h.inhparent = c.oid AND pg_get_partkeydef(c.oid) LIKE '%octet_length%message_key%) = 26%'
	LEFT JOIN pg_index i ON i.indrelid = COALESCE(h.inhrelid, c.oid)
		AND i.indisunique AND i.indisvalid AND i.indimmediate AND i.indpred IS NULL AND i.indexprs IS NULL
	LEFT JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1])`

// sqliteKeys reads the primary key from the columns, because an INTEGER PRIMARY KEY has no index.
const sqliteKeys = `WITH t AS (SELECT j.key AS name, m.name AS stored FROM json_each(?) j
		JOIN sqlite_master m ON m.type = 'table' AND '"' || m.name || '"' = j.value COLLATE NOCASE)
	SELECT t.name, '', CASE WHEN c.pk > 0 THEN 'PRIMARY' ELSE '' END, c.name, false FROM t, pragma_table_info(t.stored) c
	UNION ALL
	SELECT t.name, '', i.name, COALESCE(c.name, ''), upper(c.coll) <> 'BINARY'
		FROM t, pragma_index_list(t.stored) i, pragma_index_xinfo(i.name) c WHERE i."unique" AND NOT i.partial AND c."key"`

// UniqueKeys returns the keys of some of this module's tables, which are named without the prefix. It leaves out the
// tables whose keys cannot be judged from the catalog: views, and tables to whose keys MariaDB's system versioning has
// added a column.
func UniqueKeys(ctx context.Context, db *Database, tables []string) (found []KeyedTable, err error) {
	var columns []keyColumn
	err = Retry(ctx, catalogPatience, func() (err error) {
		columns, err = readKeyColumns(ctx, db, tables)
		return err
	})
	for _, c := range columns {
		at := slices.IndexFunc(found, func(t KeyedTable) bool { return t.Name == c.table && t.partition == c.partition })
		if at < 0 {
			at, found = len(found), append(found, KeyedTable{Name: c.table, partition: c.partition})
		}
		if c.key != "" {
			found[at].add(c)
		}
	}
	return found, err
}

func (t *KeyedTable) add(c keyColumn) {
	at := slices.IndexFunc(t.Keys, func(k UniqueKey) bool { return k.name == c.key })
	if at < 0 {
		at, t.Keys = len(t.Keys), append(t.Keys, UniqueKey{name: c.key})
	}
	key := &t.Keys[at]
	key.Columns, key.IsLossy = append(key.Columns, c.column), key.IsLossy || c.isLossy
}

func readKeyColumns(ctx context.Context, db *Database, tables []string) ([]keyColumn, error) {
	query := postgresKeys
	switch db.Dialect {
	case MySQL:
		return readMySQLKeyColumns(ctx, db, tables)
	case SQLite:
		query = sqliteKeys
	case PostgreSQL:
	}
	quotedNames := map[string]string{}
	for _, table := range tables {
		quotedNames[table] = db.Table(table)
	}
	encoded, _ := json.Marshal(quotedNames) // A map of strings always marshals.
	rows, err := db.QueryContext(ctx, db.Dialect.Rebind(query), string(encoded))
	return Collect(rows, err, scanKeyColumn)
}

func scanKeyColumn(scan Scan) (c keyColumn, err error) {
	err = scan(&c.table, &c.partition, &c.key, &c.column, &c.isLossy)
	c.column = strings.ToLower(c.column)
	return c, err
}

// readMySQLKeyColumns reads three views of information_schema separately, and joins them in Go. A join in SQL can make
// MariaDB open the tables of all databases.
func readMySQLKeyColumns(ctx context.Context, db *Database, tables []string) (found []keyColumn, _ error) {
	// The prefix and the tables' names have only letters, digits and underscores, so they need no escaping.
	prefix := Base(db.Prefix)
	ofTables := " WHERE table_schema = COALESCE(NULLIF(?, ''), DATABASE())" +
		" AND table_name IN ('" + prefix + strings.Join(tables, "', '"+prefix) + "')"
	// width is how many bytes a key column must keep. 36 suffice for the ledger, whose keys are UUIDs. A table that was
	// imported from format 1 (see package legacy) has room for no more.
	width := "IF(column_name = 'idempotency_key', 36, " + strconv.Itoa(MaxKeyBytes) + ")"
	var views [3][]keyColumn
	for i, query := range []string{
		"SELECT table_name, '', '', '', false FROM information_schema.tables" + ofTables + " AND table_type = 'BASE TABLE'",
		"SELECT table_name, '', index_name, COALESCE(column_name, ''), (sub_part < " + width + ") IS TRUE" +
			" FROM information_schema.statistics" + ofTables + " AND non_unique = 0",
		"SELECT table_name, '', '', column_name, true FROM information_schema.columns" + ofTables +
			" AND (character_maximum_length < " + width + " OR collation_name NOT LIKE '%bin')",
	} {
		rows, err := db.QueryContext(ctx, query, schemaOf(db.Prefix))
		if views[i], err = Collect(rows, err, scanKeyColumn); err != nil {
			return nil, err
		}
	}
	baseTables, keyColumns, lossyColumns := views[0], views[1], views[2]
	for _, c := range slices.Concat(baseTables, keyColumns) {
		if slices.Contains(baseTables, keyColumn{table: c.table}) {
			c.isLossy = c.isLossy || slices.Contains(lossyColumns, keyColumn{table: c.table, column: c.column, isLossy: true})
			// Cut the prefix by its length, because lower_case_table_names may have changed its case.
			c.table = c.table[len(prefix):]
			found = append(found, c)
		}
	}
	return found, nil
}
