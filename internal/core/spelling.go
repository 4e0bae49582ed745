package core

import (
	"bytes"
	"context"
	"fmt"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope/extract"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// One UUID can arrive in several spellings, such as in upper and in lower case. Keys are stored as they come, because the
// ledger's idempotency keys are derived from them. So to make two spellings meet, a key with an unusual one also claims
// the usual one, in the same statement. The second spelling to arrive is then a conflict. A key in the usual spelling
// costs nothing further.
//
// In place of a fingerprint, the second row names the spelling that has claimed it. So it does not stand in the way of
// that spelling itself, whose own row an operator may have deleted in order to run the event again.

// spellingPrefix begins the fingerprint of a second row.
const spellingPrefix = "as:"

// usualSpelling returns the second claim of a key that needs one.
func (c Claim) usualSpelling() (usual Claim, isNeeded bool) {
	key := extract.UsualSpelling(c.Key)
	if key == c.Key {
		return Claim{}, false
	}
	fingerprint := append([]byte(spellingPrefix), FingerprintOf([]byte(c.Key))...)
	return Claim{Handler: c.Handler, Key: key, Fingerprint: fingerprint}, true
}

// withUsualSpellings returns claims, and the second claims that they need.
func withUsualSpellings(claims []Claim) []Claim {
	all := claims[:len(claims):len(claims)]
	for i := range claims {
		if usual, isNeeded := claims[i].usualSpelling(); isNeeded {
			all = append(all, usual)
		}
	}
	return all
}

// appendUsualSpelling appends the arguments for the second row of [claimQueries.pair], if the key needs that row.
func (c Claim) appendUsualSpelling(args []any) []any {
	if usual, isNeeded := c.usualSpelling(); isNeeded {
		return append(append(args, usual.args()...), usual.Fingerprint)
	}
	return args
}

// insertPair claims both spellings of the transaction's key, and reports whether both are new.
func (tx *Tx) insertPair(ctx context.Context) (bool, error) {
	claim := &tx.claim
	return tx.insertRows(ctx, claim, &tx.store.claims.pair, 2, claim.appendUsualSpelling(tx.insertArgs(claim)))
}

// claimInTurn claims the transaction's key, and then its usual spelling. It returns ErrConflict if another spelling has that.
func (tx *Tx) claimInTurn(ctx context.Context, usual Claim) (isNew bool, err error) {
	if isNew, err := tx.insert(ctx, tx.claim); !isNew {
		return false, err
	}
	if isNew, err := tx.insert(ctx, usual); isNew || err != nil {
		return isNew, err
	}
	own := usual.Fingerprint
	usual.Fingerprint = nil
	row, err := tx.recorded(ctx, usual)
	switch {
	case err != nil:
		return false, err
	case !row.exists:
		return false, errKeyVanished
	case !bytes.Equal(row.fingerprint, own):
		return false, spellingConflict(tx.claim, usual.Key)
	}
	// Renew the row, which must not expire before the key that it stands for.
	renew := "UPDATE {processed_messages}" + setRenewed(tx.store.db) + whereKeyOn(tx.store.db)
	_, err = tx.ExecContext(ctx, tx.store.db.Bind(renew), usual.args()...)
	return err == nil, err
}

// isSecondRow reports whether a recorded fingerprint is that of [Claim.usualSpelling].
func isSecondRow(fingerprint []byte) bool {
	return len(fingerprint) == len(spellingPrefix)+hashSize && bytes.HasPrefix(fingerprint, []byte(spellingPrefix))
}

func spellingConflict(claim Claim, usual string) error {
	return fmt.Errorf("%w: handler %s has recorded key %s in another spelling: discard the message if it is a duplicate; "+
		"to run it all the same, delete key %s from processed_messages",
		ErrConflict, text.Quote(claim.Handler), text.Quote(claim.Key), text.Quote(sqldb.EncodeKey(usual)))
}
