package handlertest

import (
	"context"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
)

// WithKey returns a context in which ledger.KeyFor and ledger.Do work, for a test that calls a handler directly. They
// derive the same idempotency keys as they would in the named handler, for the event whose id is key.
//
// WithKey deduplicates nothing, and adds no transaction. For that, also use middleware.WithTx or pgxstore.WithTx.
func WithKey(ctx context.Context, handler, key string) context.Context {
	return core.WithTestClaim(ctx, core.Claim{Handler: handler, Key: key})
}
