package core

import (
	"context"

	"github.com/watermillidempotent/watermill-idempotent/internal/audit"
)

// SetPlain records whether the service that started last on these tables has only plain middlewares, which send no
// heartbeats. Only the doctor depends on it, so a failure is ignored.
func (s Engine) SetPlain(ctx context.Context, isPlain bool) {
	wasPlain, err := s.IsPlain(ctx)
	switch {
	case err != nil, wasPlain == isPlain:
	case isPlain:
		_ = audit.PlainMiddlewares.Set(ctx, s.db, "")
	default:
		_ = audit.PlainMiddlewares.Clear(ctx, s.db, "")
	}
}

// IsPlain returns what [Engine.SetPlain] has recorded.
func (s Engine) IsPlain(ctx context.Context) (bool, error) {
	_, isPlain, err := audit.PlainMiddlewares.Get(ctx, s.db)
	return isPlain, err
}
