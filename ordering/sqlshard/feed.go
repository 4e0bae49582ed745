package sqlshard

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// feed prefetches a shard's messages for one turn, which is one transaction that holds the shard's lock.
type feed struct {
	reader *reader
	tx     transaction
	shard  int
	window int
	queue  *prefetch.Queue[queued]

	began    time.Time
	first    row   // the first message read, without its payload
	offset   int64 // the offset of the last message read
	caughtUp bool  // The last read reached the end of the shard, or a message that PrefetchBytes has no room for yet.
	overtime int   // how many more messages may be read after turnTime has passed

	pending      atomic.Int64 // messages read and not acknowledged
	pendingBytes atomic.Int64
	overtakers   atomic.Int64  // how many messages are acknowledged while an earlier message is not
	ackedCount   atomic.Int64  // how many messages this turn has moved the offset past
	progress     chan struct{} // signals an acknowledgement

	// When a poll last found that ackedCount had changed, and the value that it found.
	advancedAt time.Time
	advancedTo int64

	// The queue's goroutine owns this until deliver returns.
	acked int64 // the offset up to which every message is acknowledged
}

// queued is a message that has been read. It stays in the queue until it and all earlier messages are acknowledged.
type queued struct {
	offset int64
	row    *row // nil once it is acknowledged ahead of an earlier one
}

func newFeed(r *reader, tx transaction, shard int, acked int64) *feed {
	window := max(prefetch.Window, r.Reader.Window())
	f := &feed{
		reader: r, tx: tx, shard: shard, window: window, overtime: window,
		began: time.Now(), advancedAt: time.Now(), offset: acked, acked: acked, progress: make(chan struct{}, 1),
	}
	f.queue = prefetch.NewQueue(r.Subscription, func(m queued) *message.Message { return toMessage(*m.row, shard) }, f.ack)
	f.queue.Number, f.queue.Finished = shard, f.finished
	f.queue.ShardID = uint64(shard) + 1 //nolint:gosec // Shard numbers are not negative.
	position := prefetch.Position{Partition: int32(shard)}
	f.queue.Context = func(ctx context.Context, _ queued) context.Context { return position.Context(ctx) }
	f.queue.Limits.Obstacle = "sqlshard gives the plain middlewares one message of a shard at a time; " +
		"use more shards, or the plugin middleware.Deduplicate"
	return f
}

func (f *feed) ack(m queued) {
	f.acked = m.offset
	f.ackedCount.Add(1)
	if m.row == nil {
		f.overtakers.Add(-1)
		return
	}
	f.free(m.row)
}

// finished keeps only the offset of a message that has overtaken an earlier one.
func (f *feed) finished(m queued) queued {
	f.overtakers.Add(1)
	f.free(m.row)
	return queued{offset: m.offset}
}

// free removes an acknowledged message from the pending counts, and wakes supply to read more.
func (f *feed) free(m *row) {
	f.pendingBytes.Add(-int64(m.size()))
	f.pending.Add(-1)
	async.Offer(f.progress, struct{}{})
}

// deliver passes messages to the handlers. It returns when all messages that were read are acknowledged, or when
// release is closed and the handlers have finished. After an error the shard's lock may be lost, so deliver cancels the
// contexts of all messages.
func (f *feed) deliver(ctx context.Context, release <-chan struct{}) error {
	ctx, abort := context.WithCancel(ctx)
	if f.reader.Reader == nil {
		turn, cancel := context.WithTimeout(ctx, turnTime)
		defer cancel()
		f.queue.Over = turn.Done()
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		f.queue.Run(ctx, release)
	}()
	err := f.supply(ctx, done)
	abort()
	<-done
	return err
}

// supply refills the queue and keeps the lock alive until done is closed.
func (f *feed) supply(ctx context.Context, done <-chan struct{}) (err error) {
	poll, keepAlive := time.NewTicker(f.reader.PollInterval), time.NewTicker(aliveEvery)
	defer poll.Stop()
	defer keepAlive.Stop()
	end := sync.OnceFunc(f.queue.End)
	for stalled := true; err == nil; {
		select {
		case <-done:
			return nil
		case <-f.progress:
			stalled = false
			if f.pending.Load() == 0 {
				end()
			} else if !f.caughtUp {
				err = f.refill(ctx, stalled)
			}
		case now := <-poll.C:
			if count := f.ackedCount.Load(); count != f.advancedTo {
				f.advancedAt, f.advancedTo = now, count
			}
			err = f.refill(ctx, stalled)
			stalled = true
		case <-keepAlive.C:
			err = f.ping(ctx)
		}
	}
	return err
}

func (f *feed) ping(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, aliveEvery)
	defer cancel()
	defer f.reader.reportHang(ctx)()
	_, err := f.tx.ExecContext(ctx, "SELECT 1")
	return err
}

// refill reads the next window of messages while the current one is being handled. After turnTime it lets the queue
// drain, because the offset can only be stored by committing, which gives up the shard's lock. If a slow message stalls
// the drain, it reads up to one more window, to find out whether other entities can overtake it.
func (f *feed) refill(ctx context.Context, stalled bool) error {
	pending := int(f.pending.Load())
	full := pending > f.window || f.pendingBytes.Load() > int64(f.reader.PrefetchBytes/2)
	if f.reader.Reader == nil || pending == 0 || full {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	if time.Since(f.began) < turnTime || f.isHeldUp() {
		_, err := f.read(ctx, f.window, func() {})
		return err
	}
	limit := min(f.overtime, f.window-pending)
	if !stalled || limit == 0 {
		return nil
	}
	found, err := f.read(ctx, limit, func() {})
	f.overtime -= found
	return err
}

// isHeldUp reports whether the turn cannot end soon anyway, because its oldest message hangs. That is assumed if many
// later messages have overtaken it, or if it has taken longer than all earlier messages of the turn together. A shard
// whose messages are all slow meets neither condition.
func (f *feed) isHeldUp() bool {
	acked := f.ackedCount.Load()
	isOvertaken := f.overtakers.Load() >= prefetch.Window && acked < prefetch.MaxAhead
	isStuck := acked == f.advancedTo && time.Since(f.advancedAt) > max(turnTime, f.advancedAt.Sub(f.began))
	return isOvertaken || isStuck
}

// read queues up to limit further messages, within Config.PrefetchBytes, and returns their number. It calls
// progress for each message that has arrived.
func (f *feed) read(ctx context.Context, limit int, progress func()) (int, error) {
	defer f.reader.reportHang(ctx)()
	count, err := f.measure(ctx, limit)
	if err != nil || count == 0 {
		return 0, err
	}
	found := make([]queued, 0, count)
	rows, err := f.query(ctx, "message_offset, uuid, metadata, payload", count)
	err = sqldb.EachRow(rows, err, func() error {
		var m row
		if err := rows.Scan(&m.offset, &m.uuid, &m.metadata, &m.payload); err != nil {
			return err
		}
		progress()
		if f.first.offset == 0 {
			f.first = row{offset: m.offset, uuid: m.uuid, metadata: m.metadata}
		}
		f.offset = m.offset
		f.pendingBytes.Add(int64(m.size()))
		found = append(found, queued{offset: m.offset, row: &m})
		return nil
	})
	if err != nil {
		return 0, err
	}
	f.pending.Add(int64(len(found)))
	f.queue.Add(found...)
	return len(found), nil
}

// measure returns how many of the next messages fit into Config.PrefetchBytes. It asks for their sizes first, because a
// driver downloads every row of a result, used or not.
func (f *feed) measure(ctx context.Context, limit int) (int, error) {
	// MySQL reads a payload to measure it, so after large messages the query's row limit starts low, and doubles with
	// each call.
	stored, _ := f.reader.limits.LoadOrStore(f.shard, f.window)
	ceiling, _ := stored.(int)
	limit = min(limit, ceiling)

	empty := f.pending.Load() == 0
	room := int64(f.reader.PrefetchBytes) - f.pendingBytes.Load()
	var seen, fitting int
	rows, err := f.query(ctx, "OCTET_LENGTH(metadata) + OCTET_LENGTH(payload)", limit)
	err = sqldb.EachRow(rows, err, func() error {
		var size int64
		err := rows.Scan(&size)
		room -= size
		if room >= 0 || empty && seen == 0 {
			fitting++
		}
		seen++
		return err
	})
	if fitting < seen {
		ceiling = fitting + 1
	}
	f.reader.limits.Store(f.shard, min(2*ceiling, f.window))
	f.caughtUp = fitting == 0 || fitting == seen && seen < limit
	return fitting, err
}

func (f *feed) query(ctx context.Context, columns string, limit int) (*sql.Rows, error) {
	query := "SELECT " + columns + ` FROM sqlshard_messages
		WHERE topic = ? AND shard = ? AND message_offset > ? ORDER BY message_offset LIMIT ?`
	return f.tx.QueryContext(ctx, f.reader.dialect.Rebind(query), f.reader.topic, f.shard, f.offset, limit)
}

const (
	// turnTime is how long a turn runs before it starts to finish, so that another instance can have the shard.
	turnTime = time.Second
	// aliveEvery is how often a turn checks that it still has its lock, and also the timeout of that check.
	aliveEvery = 5 * time.Second
	// lockTime limits one wait for the shard's lock. Without it, a dead connection could go unnoticed for up to an hour.
	lockTime = 30 * time.Second

	// endIfSilent makes PostgreSQL end an idle transaction and release its locks, in case this instance's machine has
	// vanished.
	endIfSilent = "set_config('idle_in_transaction_session_timeout', '15s', true)"

	// endIfUnread makes PostgreSQL end a transaction whose client has stopped receiving a response. Such a transaction is
	// not idle, and no statement timeout interrupts the server's write. It does not end a slow transfer that could
	// succeed: a proxy that accepts no data for a minute is so far behind that endIfSilent would end the turn anyway.
	// A timeout that the user has set stays. A server on another system than Linux would log a complaint for each turn.
	endIfUnread = "CASE WHEN current_setting('tcp_user_timeout', true) = '0' AND version() LIKE '%linux%'" +
		" THEN set_config('tcp_user_timeout', '60s', true) ELSE '' END"
)

// turn delivers the next messages of a shard, and returns how many were acknowledged. It locks the row of the consumer
// group's offset until those messages are done, so other instances wait for their turn.
func (r *reader) turn(ctx context.Context, shard int, firstRead *watchdog) (count int, err error) {
	alive, lost := context.WithCancel(context.WithoutCancel(ctx))
	defer lost()
	defer r.reportHang(alive)()
	waiting, cancel := context.WithTimeout(ctx, lockTime)
	defer cancel()
	locked := context.AfterFunc(waiting, lost)
	tx, err := r.begin(alive)
	if err != nil {
		return 0, err
	}
	defer func() {
		defer time.AfterFunc(connectTimeout, lost).Stop()
		_ = tx.Rollback() // after Commit it does nothing
	}()
	silence := "''"
	if r.dialect == sqldb.PostgreSQL {
		// MySQL has no idle timeout that can be set for a single transaction.
		silence = endIfSilent + " || " + endIfUnread
	}
	var acked, last int64 // The group's offset, and the offset up to which publishers have committed all messages.
	err = tx.QueryRowContext(waiting, r.dialect.Rebind("SELECT acked_offset, COALESCE((SELECT last_offset FROM sqlshard_shards s WHERE s.topic = g.topic AND s.shard = g.shard), 0), "+
		silence+" FROM sqlshard_groups g WHERE consumer_group = ? AND topic = ? AND shard = ? FOR UPDATE"), r.Group, r.topic, shard).Scan(&acked, &last, &silence)
	if !locked() || sqldb.LockTimeout(err) {
		// Another instance still has the shard's lock. A table lock that admits only readers, such as mysqldump's, looks
		// the same, and so is not reported.
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	f := newFeed(r, tx, shard, acked)
	var found int
	err = firstRead.run(ctx, func(ctx context.Context, progress func()) (err error) {
		found, err = f.read(ctx, f.window, progress)
		return err
	})
	if err != nil || found == 0 && acked >= last {
		return 0, err
	}
	if found == 0 {
		f.acked = last // The messages up to last were deleted before the consumer group read them.
	} else if err := f.deliver(alive, ctx.Done()); err != nil {
		return 0, err
	}
	defer time.AfterFunc(connectTimeout, lost).Stop()
	count, err = f.commit(alive)
	if err != nil && alive.Err() != nil {
		err = fmt.Errorf("%w: %w for %v", err, errSilence, connectTimeout)
	}
	return count, err
}

// commit stores the consumer group's offset, and returns how many messages it has moved past.
func (f *feed) commit(ctx context.Context) (int, error) {
	r := f.reader
	if isDeleted, err := f.isDeleted(ctx); err != nil || isDeleted {
		return 0, err
	}
	update := "UPDATE sqlshard_groups SET acked_offset = ? WHERE consumer_group = ? AND topic = ? AND shard = ?"
	if _, err := f.tx.ExecContext(ctx, r.dialect.Rebind(update), f.acked, r.Group, r.topic, f.shard); err != nil {
		return 0, err
	}
	return int(f.ackedCount.Load()), f.tx.Commit()
}

// isDeleted reports whether the turn's first message has been deleted during the turn. The topic may then have been
// created again, by a publisher that could not see this turn's offsets and has given them to new messages. Storing the
// offset would skip those.
func (f *feed) isDeleted(ctx context.Context) (bool, error) {
	if f.first.offset == 0 {
		return false, nil
	}
	const query = "SELECT uuid, metadata FROM sqlshard_messages WHERE topic = ? AND shard = ? AND message_offset = ?"
	var stored row
	err := f.tx.QueryRowContext(ctx, f.reader.dialect.Rebind(query), f.reader.topic, f.shard, f.first.offset).
		Scan(&stored.uuid, &stored.metadata)
	if errors.Is(err, sql.ErrNoRows) {
		return true, nil
	}
	// The metadata has the time of publishing, and so differs even if UUIDs repeat.
	return stored.uuid != f.first.uuid || stored.metadata != f.first.metadata, err
}

// toMessage converts a row to a message. It never fails, because a bad row would block its shard. If the row's metadata
// is not a JSON object of strings, as a publisher always writes, that metadata is dropped.
func toMessage(m row, shard int) *message.Message {
	msg := message.NewMessage(m.uuid, append(message.Payload{}, m.payload...))
	if err := json.Unmarshal([]byte(m.metadata), &msg.Metadata); err != nil || msg.Metadata == nil {
		msg.Metadata = message.Metadata{}
	}
	msg.Metadata.Set(ShardMetadata, strconv.Itoa(shard))
	msg.Metadata.Set(OffsetMetadata, strconv.FormatInt(m.offset, 10))
	return msg
}
