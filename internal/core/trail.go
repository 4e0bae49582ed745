package core

import (
	"context"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Event is a message as the trail of its entity has it.
type Event struct {
	Key    string
	Entity string
	Number int64 // under Sequence
	Stale  bool  // it came too late to have an effect
}

// Trail notes that events are done, so that people can follow what happened to an entity. Events without an entity
// leave no trail.
func (tx *Tx) Trail(ctx context.Context, events ...Event) error {
	rows, args := 0, []any(nil)
	for _, e := range events {
		if e.Entity != "" {
			rows++
			args = append(args, sqldb.EncodeKey(e.Entity), sqldb.EncodeKey(tx.claim.Handler), sqldb.EncodeKey(e.Key), e.Number, e.Stale)
		}
	}
	if rows == 0 {
		return nil
	}
	insert := &tx.store.claims.trail
	if rows > 1 {
		insert = &sqldb.Statement{Text: insertTrail(tx.store.db, rows)}
	}
	_, err := insert.ExecTx(ctx, tx.Tx, args...)
	return err
}

func insertTrail(db *sqldb.Database, rows int) string {
	row := "(?, ?, ?, ?, ?, " + db.Dialect.Now() + ")"
	return db.Bind("INSERT INTO {trail} (entity, consumer_name, message_key, number, stale, done_at) VALUES " +
		row + strings.Repeat(", "+row, rows-1))
}
