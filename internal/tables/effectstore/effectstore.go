// Package effectstore has the rules for settling a call of the ledger, which is a row of the table external_effects.
// To settle a call is to record the outcome that an operator has found out. Ledger.Resolve, the command held and the
// console share these rules.
package effectstore

import (
	"encoding/json"
	"fmt"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// MaxResult is the longest result of a call in bytes, as JSON.
const MaxResult = 1 << 20

// The column token normally identifies a call's owner. A call that has succeeded has no owner, so its token says where
// its result comes from. The command held and the console use the id of their audit entry as the token. The values
// below are stored data.
const (
	// ResolvedPrefix begins the token that Ledger.Resolve stores.
	ResolvedPrefix = "resolved "

	// UnreadableToken marks a result that the handler could not decode.
	UnreadableToken = "unreadable"
)

// These are SQL conditions on a call.
const (
	// IsRefused is true if the provider has refused the call permanently.
	IsRefused = "state = 'failed'"

	// IsUnreadable is true if the call has the [UnreadableToken].
	IsUnreadable = "token = '" + UnreadableToken + "'"

	// IsCorrectable is true if the call has succeeded, and its result is lost, unreadable or was supplied by an operator.
	IsCorrectable = "state = 'succeeded' AND (error IS NOT NULL OR " + IsUnreadable + " OR " + IsDecided + ")"

	// IsDecided is true if an operator has settled the call, and it has not been made again since.
	IsDecided = "(token LIKE '" + ResolvedPrefix + "%' OR token IN (SELECT id FROM {actions}))"
)

// IsUnknown returns the SQL condition that a call has no outcome, and is not running.
func IsUnknown(d sqldb.Dialect) string {
	return "state IN ('started', 'unknown') AND lease_until <= " + d.FromNow(0)
}

// Decision is what an operator has found out about a call.
type Decision struct {
	Key      string // The call's idempotency key.
	Happened bool
	Result   []byte // JSON. It is ignored unless the call has happened.
}

// Check returns an error if the result is too long or is not JSON, so that the handler could not receive it.
func (d Decision) Check() error {
	switch {
	case !d.Happened:
	case len(d.Result) > MaxResult:
		return fmt.Errorf("the result of the effect has %d bytes, and may have up to %d", len(d.Result), MaxResult)
	case !json.Valid(d.Result):
		return fmt.Errorf("the result of the effect must be JSON, as the handler's call returns it, and is %s; "+
			"put a string in double quotes, and give null if the call returns nothing", text.Quote(string(d.Result)))
	}
	return nil
}

// Statement returns the statement that records the decision if the call meets a condition, and its arguments. The
// caller must pass the statement to Bind. The condition's own arguments must follow the returned ones.
//
// The new token fences a frozen process that wakes up later. The call's age starts again, or the retention could delete
// the decision on an old call before its message is requeued.
func (d Decision) Statement(dialect sqldb.Dialect, token, condition string) (statement string, args []any) {
	args = []any{"planned", nil, token, d.Key}
	if d.Happened {
		args = []any{"succeeded", d.Result, token, d.Key}
	}
	return "UPDATE {external_effects} SET state = ?, result = ?, error = NULL, token = ?, first_tried_at = " +
		dialect.FromNow(0) + " WHERE idempotency_key = ? AND (" + condition + ")", args
}
