package sqldb

// TakesNoWrites returns the SQL condition that the server takes no writes. Engines that only imitate PostgreSQL or MySQL
// are not asked, since they may lack the setting.
func TakesNoWrites(db *Database) string {
	switch ProductOf(db).Name {
	case PostgreSQLServer:
		return "current_setting('transaction_read_only') = 'on'"
	case MySQLServer, MariaDBServer:
		// MariaDB 12 reports read_only as a name instead of a number. A reader of Aurora has only innodb_read_only on.
		return "(CAST(@@global.read_only AS BINARY) NOT IN ('0', 'OFF') OR @@global.innodb_read_only)"
	default:
		return "1 = 0"
	}
}

// ServerID returns SQL for a number that tells a primary from its replicas, even from writable ones. It is 0 where a
// read proves nothing: on a server that is read-only, on the node of a cluster, which may lag although it takes writes,
// and on an untested engine.
func ServerID(db *Database) string {
	var id string
	switch product := ProductOf(db); {
	case product.Cluster != "":
		return "0"
	case product.Name == PostgreSQLServer:
		// Use the server's start time, because a standby shares the primary's system identifier.
		id = "CAST(date_part('epoch', pg_postmaster_start_time()) * 1000000 AS bigint)"
	case product.Name == MySQLServer, product.Name == MariaDBServer:
		id = "@@global.server_id + 1"
	case product.Name == SQLiteLibrary:
		return "1"
	default:
		return "0"
	}
	return "CASE WHEN " + TakesNoWrites(db) + " THEN 0 ELSE " + id + " END"
}
