package deduplicator

import (
	"context"
	"fmt"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
)

// ErrEntityHeld says that [ForgetEntity] has changed nothing, because held messages still need the entity's state.
var ErrEntityHeld = core.ErrEntityHeld

// ForgetEntity deletes what a handler remembers about a finished entity: its version, its sequence number, the numbers
// of its producers and its trail. The first three never expire by themselves. Keys of messages are not affected, and an
// unknown entity is no error.
//
// Afterwards the entity counts as new. A late event whose key is not recorded applies again although it is stale, and
// middleware.Sequence expects the first number. So call it only when no event of the entity can arrive any more.
//
// It runs in a transaction of its own, and is safe to repeat. It returns [ErrEntityHeld] if the entity has held
// messages, or if the handler has held messages that are stored without an entity, as all are without KeepOrder or
// Sequence. Other errors are [ErrUnavailable] and [ErrInvalidOption], the latter also within a handler's transaction,
// whose locks it would wait for.
func ForgetEntity(ctx context.Context, store *Store, handler, entity string) error {
	switch {
	case store == nil:
		return fmt.Errorf("%w: ForgetEntity: store is nil", ErrInvalidOption)
	case handler == "" || entity == "":
		return fmt.Errorf("%w: ForgetEntity: handler and entity must not be empty", ErrInvalidOption)
	case core.InHandler(ctx):
		return fmt.Errorf("%w: ForgetEntity: it would wait for the handler's own transaction; call it after the commit",
			ErrInvalidOption)
	}
	return core.ForgetEntity(ctx, store, handler, entity)
}
