package ordering

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Guard decides in a handler's transaction whether an event may take effect. Options of
// package middleware make them: RejectStale, Sequence and RejectReplayed.
//
// Deprecated: No option takes a Guard. Use middleware.RejectStale, middleware.Sequence or middleware.RejectReplayed. For
// a rule of your own, return [ErrStale] from the handler or from a middleware of middleware.InTransaction.
type Guard interface {
	// Prepare is called once, before the first event.
	Prepare(ctx context.Context, db *sqldb.Database) error

	// Admit returns nil if msg may take effect, and notes in tx that it does. It returns
	// [ErrStale] for an event that is to be dropped, a [GapError] for one that came too
	// early, and another error for one that can't be judged or for the database's failure.
	// Until tx ends no other transaction can judge an event of the same entity.
	Admit(ctx context.Context, tx *sql.Tx, handler string, msg *message.Message) error

	// Claiming returns an insert that does what Admit does, as a part of the statement that claims a message: that
	// is a round trip less. It selects consumer_name from claimed, which is empty for a copy, and changes a row if the
	// event may take effect. Its text is empty if there is none.
	Claiming() (text string, args func(msg *message.Message) ([]any, error))

	// Together is for several events that tx handles in their order. It may read at once what
	// is needed to judge them.
	Together(ctx context.Context, tx *sql.Tx, handler string, msgs []*message.Message) (Judge, error)
}

// Judge judges the events of one transaction.
//
// Deprecated: It is a part of [Guard]. Use middleware.Groups with the options that are named there.
type Judge struct {
	// Admit is as that of [Guard], for the next one of the messages that Together got.
	Admit func(ctx context.Context, msg *message.Message) error

	// Save notes what was admitted. It is called before the commit, or in another transaction if
	// a handler has ended this one. If it returns an error, that must be rolled back.
	Save func(ctx context.Context, tx *sql.Tx) error
}

// OneByOne returns the Judge of a guard that reads nothing in advance.
//
// Deprecated: It serves only [Guard]. Use the options that are named there.
func OneByOne(g Guard, tx *sql.Tx, handler string) Judge {
	return Judge{
		Admit: func(ctx context.Context, msg *message.Message) error { return g.Admit(ctx, tx, handler, msg) },
		Save:  func(context.Context, *sql.Tx) error { return nil },
	}
}

// ErrStale says that an entity has seen a newer event, or this one. Return it from a
// handler that keeps the version in its own table (see [RequireApplied]): its transaction is
// rolled back, and the message is acknowledged. Joined to another error, or as the value of a panic,
// it is a failure like any. It drops the event even if it is wrapped in middleware.Permanent, RetryAfter or RestHandler.
var ErrStale = errors.New("ordering: event is older than what the entity has seen")

// GapError says that the events of an entity before this one are missing. The event is held
// until they come.
type GapError struct {
	Entity string
	Next   int64 // the number that must come next
	Got    int64
}

func (e *GapError) Error() string {
	return fmt.Sprintf("ordering: event %d of entity %q came before event %d", e.Got, e.Entity, e.Next)
}
