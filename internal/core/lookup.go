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
