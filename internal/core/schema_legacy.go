package core

import (
	"context"
	"errors"
	"fmt"

	"github.com/watermillidempotent/watermill-idempotent/internal/legacy"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// planImport looks for tables of commit 08c0709. It changes nothing.
func (s *Store) planImport(ctx context.Context) (*legacy.Plan, error) {
	plan, err := legacy.Inspect(ctx, legacy.Config{
		DB:    s.db,
		Cause: func(errorText string) string { return causeOf(Held{Error: errorText}) },
		Warn:  s.Warn,
	})
	switch {
	case errors.Is(err, legacy.ErrUnsupported):
		return nil, fmt.Errorf("%w: %w", ErrSchema, err)
	case err != nil:
		return nil, schemaError("inspect the tables", err)
	}
	return plan, nil
}

// noImportedMessages keeps retention from a handler's ledger rows while one may belong to a message without a key.
const (
	noImportedMessages = " AND NOT EXISTS (SELECT 1 FROM {held_messages}" + isImported +
		" AND NOT EXISTS (SELECT 1 FROM {skipped_messages}" + isImported
	isImported = " h WHERE h.consumer_name = p.consumer_name AND h.message_key = '" + legacy.UnknownKey + "')"
)

// claimed reports whether key was claimed for this very message when it was held.
func (h *Held) claimed(key string) bool {
	return h.Key == sqldb.EncodeKey(key) || h.Key == legacy.UnknownKey
}
