package core

import (
	"context"
	"errors"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// MarkSuspect records that a message is about to run. The mark outlasts a crash, and [Store.Clear] removes it.
func (s Engine) MarkSuspect(ctx context.Context, claim Claim) error {
	ctx, cancel := context.WithTimeout(ctx, poolTimeout)
	defer cancel()
	mark := s.db.Upsert("INSERT INTO {suspect_messages} (consumer_name, message_key, attempts) VALUES (?, ?, 1)",
		"consumer_name, message_key", "attempts = old.attempts + 1", "")
	return s.db.Write(ctx, mark, claim.args()...)
}

// Crashes returns how often a message was marked and not cleared.
func (s Engine) Crashes(ctx context.Context, claim Claim) (marks int, err error) {
	ctx, cancel := context.WithTimeout(ctx, poolTimeout)
	defer cancel()
	query := s.db.Bind("SELECT COALESCE(MAX(attempts), 0) FROM {suspect_messages} WHERE consumer_name = ? AND message_key = ?")
	err = sqldb.Retry(ctx, claimTimeout, func() error { return s.db.QueryRowContext(ctx, query, claim.args()...).Scan(&marks) })
	return marks, err
}

// Suspect marks a message and returns the number of its marks. After an error it leaves none.
//
// Deprecated: The engine uses Crashes and MarkSuspect.
func (s *Store) Suspect(ctx context.Context, claim Claim) (times int, err error) {
	err = EngineOf(s).MarkSuspect(ctx, claim)
	if err == nil {
		times, err = EngineOf(s).Crashes(ctx, claim)
	}
	if err != nil {
		return 0, errors.Join(err, s.Clear(ctx, claim))
	}
	return times, nil
}

// Clear notes that this process has survived a message, even if ctx has ended.
func (s *Store) Clear(ctx context.Context, claim Claim) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), claimTimeout)
	defer cancel()
	return s.db.Write(ctx, "DELETE FROM {suspect_messages} WHERE consumer_name = ? AND message_key = ?", claim.args()...)
}
