package sqldb

import (
	"cmp"
	"context"
	"database/sql"
)

// A row can be visible before the synchronous standby has it. PostgreSQL keeps a commit whose wait for the standby is
// cancelled, and one that it finds in its log after a restart. Whoever acts on such a row, by an ack or a publish, must
// first commit a write of its own on that server: the standby confirms the log in order.

// HasSynchronousStandby is PostgreSQL's condition that commits wait for a standby. A reload can change it at any time.
const HasSynchronousStandby = "current_setting('synchronous_standby_names') <> ''"

// Replicated returns a condition that completes a WHERE clause. With it, the commit of the query's transaction waits
// until PostgreSQL's synchronous standby has the rows that were read. It is empty for other dialects.
//
// The query must name its table, and key has the columns of the primary key. Trust the rows only after the commit; for
// a query outside a transaction, once all are read and [Confirmed] agrees.
//
// The write is a row lock. It is logged like any other, but leaves no dead row and no event for change data capture,
// and it conflicts only with a delete. Without such a standby nothing is locked.
func Replicated(d Dialect, table string, key ...string) string {
	if d != PostgreSQL {
		return ""
	}
	same := "true"
	for _, column := range key {
		same += " AND witness." + column + " = " + table + "." + column
	}
	return " AND CASE WHEN " + HasSynchronousStandby +
		" THEN (SELECT true FROM " + table + " witness WHERE " + same + " FOR KEY SHARE) ELSE true END"
}

// Confirmed returns err, the result of a commit, or else the error of ctx. When a context ends, some drivers cancel the
// wait for the standby, and the server then reports success.
func Confirmed(ctx context.Context, err error) error { return cmp.Or(err, ctx.Err()) }

// SemiSync is what a MySQL or MariaDB server says about semi-synchronous replication.
type SemiSync struct {
	// Condition is SQL for whether commits may wait for a replica. It is empty if the server cannot do that.
	Condition string

	// EarlyWaitPoint names the wait point's variable if commits wait, and others can see them meanwhile.
	EarlyWaitPoint string
}

// InspectSemiSync asks a MySQL or MariaDB server.
func InspectSemiSync(ctx context.Context, db *sql.DB, mariaDB bool) (SemiSync, error) {
	const old, current = "rpl_semi_sync_master_", "rpl_semi_sync_source_"
	found, err := Variables(ctx, db, old+"enabled", old+"wait_point", current+"enabled", current+"wait_point")
	var s SemiSync
	for _, prefix := range []string{old, current} {
		enabled, known := found[prefix+"enabled"]
		switch {
		case known && mariaDB:
			s.Condition = "@@global." + prefix + "enabled"
		case known: // MySQL has the variable from a plugin, which the next primary may lack.
			s.Condition = "true"
		}
		if enabled == "ON" && found[prefix+"wait_point"] == "AFTER_COMMIT" {
			s.EarlyWaitPoint = prefix + "wait_point"
		}
	}
	return s, err
}
