package heldstore

import (
	"database/sql"
	"errors"
	"math"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// ErrChanged says that a held message has been retried or replaced since it was read. Nothing is durable.
var ErrChanged = errors.New("deduplicator: the held message has been changed by somebody else")

// Identity tells a held or skipped message from all others. Its id does not: after an asynchronous failover or a
// restore, the database gives the ids of lost rows out again. So a statement that follows an earlier transaction's read
// also compares held_at, which never changes, not even when the message is skipped and restored.
type Identity struct {
	ID     int64
	HeldAt int64 // in microseconds since 1970; 0 matches any time
}

// ScanIdentity reads a row of [IdentityColumns].
func ScanIdentity(scan func(...any) error) (i Identity, err error) {
	err = scan(&i.ID, &i.HeldAt)
	return i, err
}

// IdentityColumns is the SQL for the fields of an [Identity], in a query of one table.
func IdentityColumns(d sqldb.Dialect) string { return "id, " + d.Epoch("held_at") + " AS held_micros" }

// IDs returns the ids alone.
func IDs(identities []Identity) []int64 {
	var ids []int64
	for _, i := range identities {
		ids = append(ids, i.ID)
	}
	return ids
}

// whereIdentity selects the row of a message.
func whereIdentity(d sqldb.Dialect) string {
	return " WHERE id = ? AND " + d.Epoch("held_at") + " BETWEEN ? AND ?"
}

// identityArgs appends the arguments of whereIdentity to those of the statement before it.
func (i Identity) identityArgs(args ...any) []any {
	if i.HeldAt == 0 { // A program has made the message up from an id.
		return append(args, i.ID, int64(math.MinInt64), int64(math.MaxInt64))
	}
	return append(args, i.ID, i.HeldAt, i.HeldAt)
}

// whereVersion is whereIdentity that honours [Message.IfUnchanged]. Each retry and replacement raises attempts, so that
// is a row's version.
func whereVersion(d sqldb.Dialect) string { return whereIdentity(d) + " AND attempts BETWEEN ? AND ?" }

// versionArgs appends the arguments of whereVersion to those of the statement before it.
func (h Message) versionArgs(args ...any) []any {
	if h.IfUnchanged {
		return append(h.identityArgs(args...), h.Attempts, h.Attempts)
	}
	return append(h.identityArgs(args...), math.MinInt32, math.MaxInt32)
}

// requireRow returns [ErrChanged] if a statement has changed no row.
func requireRow(result sql.Result, err error) error {
	changed, err := changedRow(result, err)
	if err == nil && !changed {
		return ErrChanged
	}
	return err
}
