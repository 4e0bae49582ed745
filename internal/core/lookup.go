package core

import (
	"context"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// A look-up reads keys without a transaction, which makes duplicates cheap. It can only prove that a message is a
// duplicate. After any other result the claim decides, because only a claim waits for an original in flight.
//
// A proxy may send a statement outside a transaction to a replica. A lagging replica still has keys that were deleted
// so that their messages can run again. So no look-up trusts a read-only server, and a single message's look-up trusts
// only the server on which the last duplicate was claimed.

// Finding is what a claim has learned about the recorded key of a duplicate. See [WithFinding].
type Finding struct {
	// NoOriginal says that no held or skipped message has the key.
	NoOriginal bool

	// LookupSuffices says that [Store.IsDuplicate] would have reported true.
	LookupSuffices bool
}

// WithFinding returns a copy of claim that fills in finding if its key turns out to be recorded.
func WithFinding(claim Claim, finding *Finding) Claim {
	claim.finding = finding
	return claim
}

// IsDuplicate reports, in one round trip, whether a message from the broker can be acked with no further work: its key
// is recorded with the same content, belongs to no stored message, and needs no synchronous replica's confirmation.
// It takes a slot like the transaction that it replaces. After an error it reports false.
func (s *Store) IsDuplicate(ctx context.Context, claim Claim) bool {
	release, err := s.acquireSlot(ctx, &claim)
	if err != nil {
		return false
	}
	defer release()
	ctx, cancel := context.WithTimeout(sqldb.Unlimited(ctx), claimTimeout)
	defer cancel()

	var key recordedKey
	rows, err := sqldb.Query(ctx, s.db, &s.claims.recorded.lookup, claim.args()...)
	err = sqldb.EachRow(rows, err, func() error { return key.scan(rows.Scan) })
	s.noteResponse(err)
	return err == nil && key.settles(claim) && key.server == s.primary.Load()
}

// Duplicates is [Store.Recorded] for the messages of a group, which are acked without a further check. It finds no
// duplicates on a server that is read-only. It cannot recognize a replica that takes writes, since a group's claim does
// not name its server.
func (s *Store) Duplicates(ctx context.Context, claims []Claim) ([]bool, error) {
	recorded, onReadOnly, err := s.readKeys(ctx, claims)
	if onReadOnly {
		clear(recorded)
	}
	return recorded, err
}

// isReadOnly returns the SQL condition that the server takes no writes. Engines that only imitate PostgreSQL or MySQL
// are not asked, since they may lack the setting.
func isReadOnly(db *sqldb.Database) string {
	switch sqldb.ProductOf(db).Name {
	case sqldb.PostgreSQLServer:
		return "current_setting('transaction_read_only') = 'on'"
	case sqldb.MySQLServer, sqldb.MariaDBServer:
		// MariaDB 12 reports read_only as a name instead of a number. A reader of Aurora has only innodb_read_only on.
		return "(CAST(@@global.read_only AS BINARY) NOT IN ('0', 'OFF') OR @@global.innodb_read_only)"
	default:
		return "1 = 0"
	}
}

// serverID returns SQL for a number that tells a primary from its replicas, even from writable ones. It is 0 where a
// read proves nothing: on a server that is read-only, on the node of a cluster, which may lag although it takes writes,
// and on an untested engine.
func serverID(db *sqldb.Database) string {
	var id string
	switch product := sqldb.ProductOf(db); {
	case product.Cluster != "":
		return "0"
	case product.Name == sqldb.PostgreSQLServer:
		// Use the server's start time, because a standby shares the primary's system identifier.
		id = "CAST(date_part('epoch', pg_postmaster_start_time()) * 1000000 AS bigint)"
	case product.Name == sqldb.MySQLServer, product.Name == sqldb.MariaDBServer:
		id = "@@global.server_id + 1"
	case product.Name == sqldb.SQLiteLibrary:
		return "1"
	default:
		return "0"
	}
	return "CASE WHEN " + isReadOnly(db) + " THEN 0 ELSE " + id + " END"
}
