//go:build unix

package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// cancelOne cancels a timeout that is due within this second or the next. It keeps its transaction open for a moment,
// so that the two race, and sometimes rolls it back.
func (s *service) cancelOne(ctx context.Context) error {
	var uuid string
	due := time.Now().Unix() + rand.Int64N(2) //nolint:gosec // It is no secret.
	query := fmt.Sprintf("SELECT uuid FROM timeouts WHERE due = %d AND state = 'waiting' ORDER BY uuid LIMIT 1", due)
	if err := s.db.QueryRowContext(ctx, query).Scan(&uuid); err != nil {
		return err
	}
	return sqldb.InTx(ctx, s.db, nil, func(tx *sql.Tx) error {
		inTime, err := deduplicator.CancelScheduled(ctx, s.store, tx, uuid)
		if err != nil {
			return err
		}
		state := "too late"
		if inTime {
			state = "cancelled"
		}
		update := fmt.Sprintf("UPDATE timeouts SET state = '%s' WHERE uuid = '%s' AND state <> 'cancelled'", state, uuid)
		_, err = tx.ExecContext(ctx, update)
		time.Sleep(async.Jitter(20 * time.Millisecond))
		if rand.IntN(4) == 0 { //nolint:gosec // It is no secret.
			return errors.New("rolled back")
		}
		return err
	})
}
