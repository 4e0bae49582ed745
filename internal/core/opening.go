package core

import (
	"context"

	"github.com/watermillidempotent/watermill-idempotent/internal/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Opening is the statement that claims a single message, checks its lanes and asks its guard.
//
// The check has the statement's snapshot, so it misses what is held while the claim waits. The claim waits only for a
// transaction with the same key, and if that commits, the message is a duplicate and the check does not matter. In a
// group it would matter for the other messages, so groups check in a later statement.
type Opening struct {
	unguarded, guarded string
}

// fuses reports whether one statement may write to several tables and read others.
func (s *Store) fuses() bool { return s.db.Dialect == sqldb.PostgreSQL && !sqldb.IsCitus(s.db) }

// NewOpening returns nil if the database has no such statement. Guard is the text of [ordering.Guard.Claiming], or
// empty. If lanesBlock is set, the guard runs only for a message whose lanes are empty: it must neither record nor lock
// anything for one that will be held behind others.
func (e Engine) NewOpening(guard string, lanesBlock bool) *Opening {
	if !e.fuses() {
		return nil
	}
	with := "WITH inserted AS (" + e.claims.text + " RETURNING consumer_name)," +
		" lanes (of_partition, linked, of_entity) AS (" + e.held.LaneQuery() + ")"
	result := func(admitted string) string {
		return " SELECT EXISTS (SELECT FROM inserted), " + admitted + ", of_partition, linked, of_entity FROM lanes"
	}
	o := &Opening{unguarded: e.db.Bind(with + result("false"))}
	if guard == "" {
		return o
	}
	claimed := "SELECT consumer_name FROM inserted"
	if lanesBlock {
		claimed += ", lanes WHERE NOT (of_partition OR linked OR of_entity)"
	}
	with += ", claimed AS (" + claimed + "), admitted AS (" + guard + " RETURNING 1)"
	o.guarded = e.db.Bind(with + result("EXISTS (SELECT FROM admitted)"))
	return o
}

// Of returns claim, which must not be of a held message, with this statement. Nil guardArgs leave the guard out.
func (o *Opening) Of(claim Claim, waiter heldstore.Waiter, guardArgs []any) Claim {
	claim.opening = &claimOpening{text: o.unguarded, waiter: waiter}
	if guardArgs != nil && o.guarded != "" {
		claim.opening.text, claim.opening.guardArgs = o.guarded, guardArgs
	}
	return claim
}

// claimOpening is an [Opening] for one message.
type claimOpening struct {
	text      string
	waiter    heldstore.Waiter
	guardArgs []any
}

// opened is the result of an [Opening].
type opened struct {
	claimed, admitted bool
	lanes             heldstore.LaneState
}

// step returns the statement for a transaction with this tag. It stores its result in result.
func (o *claimOpening) step(claim *Claim, tag int64, result *opened) *sqldb.Step {
	args := make([]any, 0, 10+len(o.guardArgs))
	handler := any(sqldb.EncodeKey(claim.Handler))
	args = append(args, tag, handler, sqldb.EncodeKey(claim.Key), claim.Fingerprint)
	args = append(heldstore.AppendLaneArgs(args, handler, o.waiter), o.guardArgs...)
	scan := func(row sqldb.RowScanner) error {
		lanes := &result.lanes
		return row.Scan(&result.claimed, &result.admitted, &lanes.Partition, &lanes.Linked, &lanes.Entity)
	}
	return &sqldb.Step{Text: o.text, Args: args, Scan: scan}
}

// open runs the opening of the transaction's claim.
func (tx *Tx) open(ctx context.Context) (isNew bool, err error) {
	claim := &tx.claim
	wait, cancel := tx.store.bound(ctx)
	defer cancel()
	if err := tx.send(wait, claim.opening.step(claim, tx.tag, &tx.opened)); err != nil {
		return false, claim.classify(ctx, wait, err)
	}
	return tx.opened.claimed, nil
}

// OpenedLanes returns the result of the hold check, if that was a part of the transaction's claim.
func OpenedLanes(tx *Tx) (state heldstore.LaneState, checked bool) {
	if tx.claim.opening == nil {
		return heldstore.LaneState{}, false
	}
	return heldstore.LaneStateOf(tx.claim.opening.waiter, tx.opened.lanes), true
}
