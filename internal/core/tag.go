package core

import (
	"context"
	"math/rand/v2"
	"strconv"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// On MySQL a handler can commit its claim unnoticed: START TRANSACTION in a procedure commits and begins anew. After a
// failure, a durable claim was committed either by the handler or by a concurrent duplicate. To tell them apart, each
// transaction writes a tag into the microseconds of processed_at.
//
// A single message's transaction raises its tag by tagCount just before its commit: see session_mysql.go. So a durable
// row with the tag itself was committed early, by the handler.

// tagCount is the number of different tags. If two processes use the same tag for one key, a duplicate can be held for
// an operator.
const tagCount = 500_000

func (s *Store) nextTag() int64 {
	if s.db.Dialect == sqldb.PostgreSQL {
		// On PostgreSQL the tag names an advisory lock, and must be unique on the server.
		return rand.Int64() //nolint:gosec // It is no secret.
	}
	return s.lastTag.Add(1) % tagCount
}

// taggedNow is MySQL's current second, with tag as its fraction.
func taggedNow(tag string) string { return "UTC_TIMESTAMP() + INTERVAL " + tag + " MICROSECOND" }

const (
	whereTagged = whereKey + " AND MICROSECOND(processed_at) = ?"
	countTagged = "SELECT COUNT(*) FROM {processed_messages}" + whereTagged
)

// tagQueries are the statements that find a transaction's row just before its commit.
type tagQueries struct{ raise, dropWitness sqldb.Statement }

func newTagQueries(db *sqldb.Database) tagQueries {
	raise := "UPDATE {processed_messages} SET processed_at = processed_at + INTERVAL " + strconv.Itoa(tagCount) + " MICROSECOND"
	return tagQueries{
		raise:       sqldb.Statement{Text: db.Bind(raise + whereTagged)},
		dropWitness: sqldb.Statement{Text: db.Bind("DELETE FROM {processed_messages}" + whereTagged)},
	}
}

// taggedRow returns the arguments of whereKey for the row that has the transaction's tag: its witness, or else the
// first message's key.
func (tx *Tx) taggedRow() []any {
	if witness := tx.witness.Load(); witness != nil {
		return witness.args()
	}
	return tx.claim.args()
}

// tagVisible reports whether db sees the transaction's row with its tag not raised.
func (tx *Tx) tagVisible(ctx context.Context, db rowQuerier) (bool, error) {
	return tx.hasTag(ctx, db, tx.tag)
}

// hasTag reports whether db sees the transaction's row with the given tag.
func (tx *Tx) hasTag(ctx context.Context, db rowQuerier, tag int64) (has bool, err error) {
	err = db.QueryRowContext(ctx, tx.store.db.Bind(countTagged), append(tx.taggedRow(), tag)...).Scan(&has)
	return has, err
}

// finalTag returns the tag that the transaction's commit writes.
func (tx *Tx) finalTag() int64 {
	if tx.isConfirmed.Load() {
		return tx.tag + tagCount
	}
	return tx.tag
}
