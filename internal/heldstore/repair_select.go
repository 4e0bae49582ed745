package heldstore

import (
	"context"
	"slices"

	"github.com/watermillidempotent/watermill-idempotent/internal/audit"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Which messages a repair may change.

// laneID names a lane by its stored columns.
type laneID struct{ handler, entity string }

// Candidate is a message that a repair may change.
type Candidate struct {
	Identity
	laneID
	number int64 // in its sequence, or 0
	reason Reason
	ahead  int // held messages before it in its lane
}

// ScanCandidate reads a row of [Repair.Candidates].
func ScanCandidate(scan func(...any) error) (c Candidate, err error) {
	err = scan(&c.ID, &c.HeldAt, &c.handler, &c.entity, &c.number, &c.reason, &c.ahead)
	return c, err
}

// Candidates returns the query for the messages that meet a condition on the table h, in the order of their lanes.
func (r Repair) Candidates(d sqldb.Dialect, condition string) string {
	ahead := "0"
	if !r.Skipped {
		// Two ranges, because with OR the database reads all messages of the entity.
		const count = "(SELECT COUNT(*) FROM {held_messages} b WHERE b.consumer_name = h.consumer_name" +
			" AND b.entity = h.entity AND "
		ahead = "CASE WHEN " + IsFirst(d) + " THEN 0 ELSE " +
			count + "b.position < h.position) + " + count + "b.position = h.position AND b.id < h.id) END"
	}
	return "SELECT " + IdentityColumns(d) + ", h.consumer_name, h.entity, h.position, h.reason, " + ahead +
		" FROM " + r.table() + " h WHERE " + condition + InLaneOrder
}

// Eligible returns the candidates before which no message of their lane would stay.
func (r Repair) Eligible(candidates []Candidate) []Identity {
	return identitiesOf(r.eligible(candidates))
}

func (r Repair) eligible(candidates []Candidate) []Candidate {
	gone := map[laneID]int{}
	return slices.DeleteFunc(candidates, func(c Candidate) bool {
		if c.ahead > gone[c.laneID] {
			return true
		}
		if c.entity != "" && !r.skipsPredecessor(c) {
			gone[c.laneID]++
		}
		return false
	})
}

// skipsPredecessor reports whether the repair gives up the message's missing predecessor, so that the message runs.
func (r Repair) skipsPredecessor(c Candidate) bool {
	return r.Action == Skip && c.reason == Missing && c.ahead == 0
}

// lock locks and returns the eligible messages. One that is in flight is locked already, and stays with those behind it.
func (r Repair) lock(ctx context.Context, tx audit.Tx, messages []Identity) ([]Candidate, error) {
	among, args := sqldb.In(IDs(messages))
	query := r.Candidates(tx.DB.Dialect, "h.id"+among)
	if tx.DB.Dialect != sqldb.SQLite {
		query += " FOR UPDATE SKIP LOCKED"
	}
	rows, err := tx.QueryContext(ctx, tx.DB.Bind(query), args...)
	var locked []Candidate
	err = sqldb.EachRow(rows, err, func() error {
		c, err := ScanCandidate(rows.Scan)
		isTooRisky := r.SafeOnly && c.reason.Risky() // The reason may have just changed.
		if !isTooRisky && slices.Contains(messages, c.Identity) {
			locked = append(locked, c)
		}
		return err
	})
	return r.eligible(locked), err
}

func identitiesOf(candidates []Candidate) []Identity {
	var identities []Identity
	for _, c := range candidates {
		identities = append(identities, c.Identity)
	}
	return identities
}
