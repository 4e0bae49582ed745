package sqlshard

import (
	"context"
	"database/sql"
	"encoding/json"
	"strconv"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	turnTime   = time.Second      // after which another instance can have the shard
	aliveEvery = 5 * time.Second  // a turn asks whether it still has its lock, and waits as long for the answer
	lockTime   = 30 * time.Second // to wait for the lock before asking again: a silent network says nothing for up to an hour

	// endIfSilent lets PostgreSQL end this transaction, and give its locks to others, when its machine has vanished.
	endIfSilent = "set_config('idle_in_transaction_session_timeout', '15s', true)"
)

// turn hands out the next messages of a shard and returns how many were acknowledged. Instances
// take turns: the row of the group's offset is locked until they are done, and the others wait.
func (r *reader) turn(ctx context.Context, shard int) (count int, err error) {
	alive, lost := context.WithCancel(context.WithoutCancel(ctx))
	defer lost()
	waiting, cancel := context.WithTimeout(ctx, lockTime)
	defer cancel()
	locked := context.AfterFunc(waiting, lost)
	tx, err := r.DB.BeginTx(alive, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
	if err != nil {
		return 0, err
	}
	defer func() { _ = tx.Rollback() }() // after Commit it does nothing
	silence := "''"
	if r.dialect == sqldb.PostgreSQL { // MySQL has no such setting for one transaction
		silence = endIfSilent
	}
	var acked, last int64 // up to last, all messages are committed
	err = tx.QueryRowContext(waiting, r.dialect.Rebind("SELECT acked_offset, COALESCE((SELECT last_offset FROM sqlshard_shards s WHERE s.topic = g.topic AND s.shard = g.shard), 0), "+
		silence+" FROM sqlshard_groups g WHERE consumer_group = ? AND topic = ? AND shard = ? FOR UPDATE"), r.Group, r.topic, shard).Scan(&acked, &last, &silence)
	if !locked() || sqldb.LockTimeout(err) {
		return 0, nil // another instance still has it
	}
	if err != nil {
		return 0, err
	}
	next, err := r.after(ctx, tx, shard, acked)
	if err != nil || len(next) == 0 && acked >= last {
		return 0, err
	}
	if len(next) == 0 {
		acked = last // the messages were deleted before the group came
	}

	messages := prefetch.NewQueue(r.Subscription, func(m row) *message.Message { return toMessage(m, shard) }, func(m row) { acked, count = m.offset, count+1 })
	messages.Add(next...)
	messages.End()
	if r.Reader == nil {
		soon, cancel := context.WithTimeout(ctx, turnTime)
		defer cancel()
		messages.Over = soon.Done()
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		messages.Run(alive, ctx.Done())
	}()
	ticker := time.NewTicker(aliveEvery)
	defer ticker.Stop()
	for {
		select {
		case <-done:
			defer time.AfterFunc(connectTimeout, lost).Stop()
			_, err = tx.ExecContext(alive, r.dialect.Rebind("UPDATE sqlshard_groups SET acked_offset = ? WHERE consumer_group = ? AND topic = ? AND shard = ?"),
				acked, r.Group, r.topic, shard)
			if err == nil {
				err = tx.Commit()
			}
			return count, err
		case <-ticker.C:
			answer, cancel := context.WithTimeout(alive, aliveEvery)
			_, err := tx.ExecContext(answer, "SELECT 1")
			cancel()
			if err != nil {
				lost() // another instance may have begun with the same messages
				<-done
				return 0, err
			}
		}
	}
}

// after returns the messages behind an offset, as many as are handed out at a time, and not much more than maxBytes.
//
// A driver reads all rows that a query finds, also those that nobody takes. So where maxBytes was reached, the next turn asks for no
// more messages than were taken, and later ones for twice as many each.
func (r *reader) after(ctx context.Context, tx *sql.Tx, shard int, offset int64) (found []row, err error) {
	limit := prefetch.Window
	if known, ok := r.limits.Load(shard); ok {
		limit = known.(int) //nolint:forcetypeassert // nothing else is stored
	}
	rows, err := tx.QueryContext(ctx, r.dialect.Rebind(`SELECT message_offset, uuid, metadata, payload FROM sqlshard_messages
		WHERE topic = ? AND shard = ? AND message_offset > ? ORDER BY message_offset LIMIT ?`), r.topic, shard, offset, limit)
	if err != nil {
		return nil, err
	}
	defer rows.Close() //nolint:errcheck // rows.Err has the error of reading
	size := 0
	for size < maxBytes && rows.Next() {
		var m row
		if err := rows.Scan(&m.offset, &m.uuid, &m.metadata, &m.payload); err != nil {
			return nil, err
		}
		size += len(m.payload) + len(m.metadata)
		found = append(found, m)
	}
	limit = min(2*limit, prefetch.Window)
	if size >= maxBytes {
		limit = len(found)
	}
	r.limits.Store(shard, limit)
	return found, rows.Err()
}

// toMessage never fails for what a row holds, because the shard would stand still: one whose
// metadata is not a JSON object of strings, which a publisher does not write, becomes a
// message without metadata.
func toMessage(m row, shard int) *message.Message {
	msg := message.NewMessage(m.uuid, append(message.Payload{}, m.payload...))
	if err := json.Unmarshal([]byte(m.metadata), &msg.Metadata); err != nil || msg.Metadata == nil {
		msg.Metadata = message.Metadata{}
	}
	msg.Metadata.Set(ShardMetadata, strconv.Itoa(shard))
	msg.Metadata.Set(OffsetMetadata, strconv.FormatInt(m.offset, 10))
	return msg
}
