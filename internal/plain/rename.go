package plain

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/rename"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// renameGate keeps a handler from running while its rename is unfinished. A middleware cannot fail Run, so its messages
// fail instead. It asks before the first message, and then once per [checkInterval].
type renameGate struct {
	openUntil atomic.Pointer[time.Time]
}

func (g *renameGate) pass(ctx context.Context, db *sqldb.Database, handler string) error {
	if until := g.openUntil.Load(); until != nil && time.Until(*until) > 0 {
		return nil
	}
	if err := rename.Admit(ctx, db, handler); err != nil {
		if ctx.Err() != nil {
			return interrupted(ctx)
		}
		return &blamelessError{err}
	}
	g.openUntil.Store(new(time.Now().Add(checkInterval)))
	return nil
}
