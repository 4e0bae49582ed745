package legacy

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// batchRows is how many rows move in one transaction. Only their keys are in memory together.
const batchRows = 1000

// rowKey is the primary key of an old row.
type rowKey struct {
	handler string
	scope   string // the message key, entity or transaction
	number  int64  // within the scope
}

// source is an old table whose rows move to another one.
type source struct {
	keys string // selects each rowKey, in the order of the import
	row  string // FROM and WHERE for one row, with the fields of rowKey as parameters
}

// move copies and deletes the next batch of rows.
func (s session) move(ctx context.Context, from source, copyRow func(rowKey) error) (more bool, err error) {
	rows, err := s.QueryContext(ctx, s.db.Bind(fmt.Sprintf("%s LIMIT %d", from.keys, batchRows)))
	keys, err := sqldb.Collect(rows, err, func(scan sqldb.Scan) (key rowKey, err error) {
		err = scan(&key.handler, &key.scope, &key.number)
		return key, err
	})
	if err != nil {
		return false, err
	}
	return len(keys) == batchRows, s.Atomically(ctx, func() error {
		for _, key := range keys {
			if err := copyRow(key); err != nil {
				return err
			}
			if _, err := s.ExecContext(ctx, s.db.Bind("DELETE"+from.row), key.handler, key.scope, key.number); err != nil {
				return err
			}
		}
		return nil
	})
}

// moveProduced imports the messages that handlers had returned and that were not known to be published.
func (s session) moveProduced(ctx context.Context) (more bool, err error) {
	from := source{
		keys: "SELECT consumer_name, message_key, ordinal FROM {produced_messages} ORDER BY created_at, message_key, ordinal",
		row:  " FROM {produced_messages} WHERE consumer_name = ? AND message_key = ? AND ordinal = ?",
	}
	read := s.db.Bind("SELECT metadata, " + s.db.Dialect.Epoch("created_at") + from.row)
	insert := s.db.Bind(insertOutput + " SELECT consumer_name, ?, topic, uuid, ?, payload, '', created_at, created_at" + from.row)
	return s.move(ctx, from, func(key rowKey) error {
		var encoded []byte
		var created int64
		if err := s.QueryRowContext(ctx, read, key.handler, key.scope, key.number).Scan(&encoded, &created); err != nil {
			return err
		}
		metadata, err := envelope.Decode(encoded)
		if err != nil {
			return err
		}
		// Stamp the message with its original time. Format 1 may have published it already, so it must not look new
		// to a consumer with a Retention.
		msg := &message.Message{Metadata: metadata}
		envelope.Stamp(msg, time.UnixMicro(created))
		markStored(msg.Metadata)
		_, err = s.ExecContext(ctx, insert, sqldb.EncodeKey(metadata[envelope.PartitionKey]), envelope.Encode(msg.Metadata),
			key.handler, key.scope, key.number)
		return err
	})
}

const insertOutput = "INSERT INTO {output_messages} (consumer_name, entity, topic, uuid, metadata, payload, error, stored_at, due_at)"

// markStored lets a numbered message keep its number when a later producer publishes it.
func markStored(metadata message.Metadata) {
	if _, numbered := ParseStamp(metadata); numbered {
		metadata[senderHeader] = cmp.Or(metadata[senderHeader], metadata[epochHeader])
	}
}

// forwarded is the envelope of Watermill's Forwarder.
type forwarded struct {
	Topic    string           `json:"destination_topic"`
	UUID     string           `json:"uuid"`
	Payload  []byte           `json:"payload"`
	Metadata message.Metadata `json:"metadata"`
}

func decodeForwarded(encoded []byte) (forwarded, error) {
	var f forwarded
	err := json.Unmarshal(encoded, &f)
	if err == nil && f.Topic == "" {
		err = errors.New("the envelope has no destination topic")
	}
	return f, err
}

// moveOutbox moves the old outbox's messages to the current outbox with the default name. The old primary key has fewer
// columns than a rowKey, so the queries pad it with empty strings.
func (s session) moveOutbox(ctx context.Context) (more bool, err error) {
	from := source{
		keys: "SELECT '', '', `offset` FROM {outbox_messages} ORDER BY `offset`",
		row:  " FROM {outbox_messages} WHERE ? = '' AND ? = '' AND `offset` = ?",
	}
	if s.db.Dialect == sqldb.PostgreSQL {
		from = source{
			keys: `SELECT '', transaction_id::text AS id, "offset" FROM {outbox_messages} ORDER BY transaction_id, "offset"`,
			row:  ` FROM {outbox_messages} WHERE ? = '' AND transaction_id = ?::text::xid8 AND "offset" = ?`,
		}
	}
	now := s.db.Dialect.Now() // The old created_at is in an unknown time zone.
	read := s.db.Bind("SELECT payload" + from.row)
	insert := s.db.Bind(insertOutput + " VALUES ('outbox', ?, ?, ?, ?, ?, '', " + now + ", " + now + ")")
	return s.move(ctx, from, func(key rowKey) error {
		var encoded []byte
		if err := s.QueryRowContext(ctx, read, key.handler, key.scope, key.number).Scan(&encoded); err != nil {
			return err
		}
		f, err := decodeForwarded(encoded)
		if err != nil {
			return err
		}
		markStored(f.Metadata)
		uuid, metadata, payload := envelope.EncodeMessage(f.UUID, f.Metadata, f.Payload)
		_, err = s.ExecContext(ctx, insert, sqldb.EncodeKey(f.Metadata[envelope.PartitionKey]), f.Topic, uuid, metadata, payload)
		return err
	})
}

// UnknownKey is the message key of a held message that was imported. Its real key is claimed, but was not stored with
// it: a retry derives the key again, and must not take the claim for that of a duplicate.
const UnknownKey = ""

// moveParked imports the events that waited for a predecessor or an operator. Their topic was not stored.
func (s session) moveParked(ctx context.Context) (more bool, err error) {
	from := source{
		keys: "SELECT consumer_name, entity, seq FROM {parked_messages} ORDER BY consumer_name, entity, epoch, seq",
		row:  " FROM {parked_messages} WHERE consumer_name = ? AND entity = ? AND epoch = 0 AND seq = ?",
	}
	read := s.db.Bind("SELECT uuid, metadata, COALESCE(error, 'an earlier event of its entity is missing')" + from.row)
	insert := s.db.Bind("INSERT INTO {held_messages}" +
		" (message_key, uuid, metadata, error, cause, consumer_name, entity, position, attempts, held_at, topic, payload, reason, due_at)" +
		" SELECT ?, ?, ?, ?, ?, consumer_name, entity, seq, attempts, parked_at, '', payload," +
		" CASE WHEN reason = 'failed' THEN 'permanent' ELSE 'predecessor_missing' END," +
		" CASE WHEN reason <> 'failed' THEN " + s.db.Dialect.Now() + " END" + from.row)
	return s.move(ctx, from, func(key rowKey) error {
		var uuid, failure string
		var encoded []byte
		if err := s.QueryRowContext(ctx, read, key.handler, key.scope, key.number).Scan(&uuid, &encoded, &failure); err != nil {
			return err
		}
		metadata, err := envelope.Decode(encoded)
		if err != nil {
			return err
		}
		// The message's number was recorded when it was parked, so a retry with that number would be dropped as a replay.
		removeStamp(metadata)
		uuid, encoded, _ = envelope.EncodeMessage(uuid, metadata, message.Payload{})
		_, err = s.ExecContext(ctx, insert, UnknownKey, uuid, encoded, failure, s.cause(failure), key.handler, key.scope, key.number)
		return err
	})
}
