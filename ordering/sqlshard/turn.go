package sqlshard

import (
	"context"
	"database/sql"
	"encoding/json"
	"strconv"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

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
	f := newFeed(r, tx, shard, acked)
	found, err := f.read(ctx, f.window)
	if err != nil || found == 0 && acked >= last {
		return 0, err
	}
	if found == 0 {
		f.acked = last // the messages were deleted before the group came
	} else if err := f.deliver(alive, ctx.Done()); err != nil {
		return 0, err
	}
	defer time.AfterFunc(connectTimeout, lost).Stop()
	update := "UPDATE sqlshard_groups SET acked_offset = ? WHERE consumer_group = ? AND topic = ? AND shard = ?"
	if _, err := tx.ExecContext(alive, r.dialect.Rebind(update), f.acked, r.Group, r.topic, shard); err != nil {
		return 0, err
	}
	return int(f.ackedCount.Load()), tx.Commit()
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
