package heldstore

import (
	"context"
	"database/sql"
	"fmt"
	"maps"
	"math/bits"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// maxInsertRows is the most messages that one INSERT stores. Row counts are powers of two, so that there are few
// distinct statements to prepare.
const maxInsertRows = 32

// Claimed is a message to store under a key that the transaction has claimed.
type Claimed struct {
	Key     string
	Message Message
	Row     Row // from [Table.NewRow]

	// Pause is the time until the message is due, if its reason is [Reason.Retried]. A negative pause parks it.
	Pause time.Duration
}

// Insert stores one message. Its arguments are those of [Claimed].
func (tx Tx) Insert(ctx context.Context, key string, h Message, row Row, pause time.Duration) error {
	return tx.insert(ctx, []Claimed{{Key: key, Message: h, Row: row, Pause: pause}})
}

// InsertAll stores messages in their order, with few statements. It returns ErrUnstorable if one is too large.
func (tx Tx) InsertAll(ctx context.Context, messages []Claimed) error {
	for len(messages) > 0 {
		shared := messages[:sharingStatement(messages)]
		// Checking the first row suffices, because a message near the size limit gets a statement of its own.
		err := tx.table.WithinSizeLimit(ctx, tx.Tx, shared[0].Row, func() error { return tx.insert(ctx, shared) })
		if err != nil {
			return err
		}
		messages = messages[len(shared):]
	}
	return nil
}

// sharingStatement returns how many leading messages go into one statement: a power of two, and few enough to fit every
// server's size limit.
func sharingStatement(messages []Claimed) int {
	size, count := 0, uint(0)
	for _, m := range messages[:min(len(messages), maxInsertRows)] {
		size += m.Row.size() + len(m.Message.Error)
		if count > 0 && size >= smallRow {
			break
		}
		count++
	}
	return 1 << (bits.Len(count) - 1)
}

func (tx Tx) insert(ctx context.Context, messages []Claimed) error {
	var args []any
	for _, m := range messages {
		h, row := m.Message, m.Row
		// The two entities differ if the database cannot store the entity's name. Such an entity can have no sequence.
		if h.StartsSequence && row.entity == sqldb.EncodeKey(h.Entity) {
			if err := tx.StartSequence(ctx, h.Entity, h.Position); err != nil {
				return err
			}
		}
		var tries []byte
		if !h.Reason.OutOfTurn() {
			tries = tx.table.triesAfterFailure(h, 0)
		}
		args = append(args, sqldb.EncodeKey(tx.handler), sqldb.EncodeKey(m.Key), row.entity, h.Position, string(h.Reason),
			h.Error, h.Attempts, dueIn(h.Reason, m.Pause), row.topic, row.uuid, row.metadata, row.payload, CauseOf(h.Error), tries)
	}
	db := tx.table.db
	values := ", (?, ?, ?, ?, ?, ?, ?, " + db.Dialect.Now() + ", " + sqldb.FromNowParameter(db.Dialect) + ", ?, ?, ?, ?, ?, ?)"
	query := "INSERT INTO {held_messages} (consumer_name, message_key, entity, position, reason, error, attempts," +
		" held_at, due_at, topic, uuid, metadata, payload, cause, tries) VALUES" + strings.Repeat(values, len(messages))[1:]
	_, err := tx.ExecContext(ctx, db.Bind(query), args...)
	return err
}

// encodingCheckTimeout bounds canStore's query, which needs a connection besides the caller's.
const encodingCheckTimeout = 5 * time.Second

// Row has the columns of a held message that come from outside, in a form that the database can store. Holding is
// the way out for a message that fails, so it must not fail on that message's content.
type Row struct {
	Key               string // "" means the key that the transaction has claimed
	entity            string
	topic             string
	uuid              string
	metadata, payload []byte
}

func (r Row) size() int { return len(r.uuid) + len(r.metadata) + len(r.payload) }

// NewRow encodes a message.
func (t *Table) NewRow(ctx context.Context, h Message) Row {
	row := Row{entity: sqldb.EncodeKey(h.Entity), topic: t.StorableText(ctx, h.Topic)}
	if t.canStore(ctx, sqldb.EncodeKey(h.Key)) {
		row.Key = h.Key
	}
	if !t.canStore(ctx, row.entity) {
		row.entity = sqldb.EncodeKey("\x00" + h.Entity) // The NUL makes EncodeKey hash the name.
	}
	id, fields := h.Message.UUID, h.Message.Metadata
	if !t.canStore(ctx, id) {
		id, fields = "", envelope.WithRawUUID(fields, id)
	}
	row.uuid, row.metadata, row.payload = envelope.EncodeMessage(id, fields, h.Message.Payload)
	return row
}

// canStore reports whether the database's encoding has all characters of value. If the database does not respond, it
// reports true, and the statement that stores the value fails if that was wrong.
func (t *Table) canStore(ctx context.Context, value string) bool {
	if !t.config.NarrowEncoding || !strings.ContainsFunc(value, isWide) {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, encodingCheckTimeout) // The caller's transaction may have the only connection.
	defer cancel()
	_, err := t.db.ExecContext(ctx, "SELECT CAST($1 AS text)", value)
	return !sqldb.Unstorable(err)
}

func isWide(r rune) bool { return r > unicode.MaxASCII }

// StorableText truncates a text that people read, and escapes it if the database's encoding requires that.
func (t *Table) StorableText(ctx context.Context, value string) string {
	value = text.Cut(value)
	if t.canStore(ctx, value) {
		return value
	}
	quoted := strconv.QuoteToASCII(value)
	return quoted[1 : len(quoted)-1]
}

const (
	// smallRow is a row size, in bytes, that every usable server accepts, even with each byte escaped.
	smallRow = 256 << 10

	// rowOverhead is an upper bound on the bytes of an INSERT's text and a row's short columns.
	rowOverhead = 32 << 10
)

// WithinSizeLimit calls insert, and returns ErrUnstorable if the row is too large. A server closes the connection on an
// oversized statement, which would otherwise be mistaken for an outage.
func (t *Table) WithinSizeLimit(ctx context.Context, db sqldb.Querier, row Row, insert func() error) error {
	size := row.size()
	if size < smallRow {
		return insert()
	}
	limit, remedy, err := t.sizeLimit(ctx, db)
	if err != nil {
		return t.config.Classify(ctx, err)
	}
	tooLarge := fmt.Errorf("%w: it has %d bytes, and a statement may have %d; %s", errs.ErrUnstorable, size, limit, remedy)
	if max(len(row.metadata), len(row.payload)) > limit {
		return tooLarge
	}
	// Whether a row near the limit fits depends on the driver, which may escape each byte or send the columns
	// separately. So try the insert.
	err = insert()
	nearLimit := 2*size+rowOverhead > limit
	refused := sqldb.Unstorable(err) || !sqldb.Answered(err) && !t.config.IsClassified(err)
	if err != nil && nearLimit && refused && ctx.Err() == nil {
		return fmt.Errorf("%w: %w", tooLarge, err)
	}
	return err
}

// sizeLimit returns the bytes that one statement may have. It asks MySQL each time, so that raising the limit needs no
// restart.
func (t *Table) sizeLimit(ctx context.Context, db sqldb.Querier) (limit int, remedy string, err error) {
	switch t.db.Dialect {
	case sqldb.MySQL:
		err = db.QueryRowContext(ctx, "SELECT @@global.max_allowed_packet").Scan(&limit)
		return limit, "raise max_allowed_packet on the server", err
	case sqldb.PostgreSQL:
		return 1 << 30, "publish smaller messages", nil
	default:
		return 1_000_000_000, "publish smaller messages", nil // SQLITE_MAX_LENGTH
	}
}

// Statements that update a held message with what has been learnt since it was stored.

// Rekey sets the key of a message, and reports whether that changed a row.
func (t *Table) Rekey(ctx context.Context, db sqldb.Querier, h Message, key string) (bool, error) {
	query := t.db.Bind("UPDATE {held_messages} SET message_key = ?" + whereIdentity(t.db.Dialect))
	return changedRow(db.ExecContext(ctx, query, h.identityArgs(sqldb.EncodeKey(key))...))
}

// Annotate sets metadata fields of a held message.
func (t *Table) Annotate(ctx context.Context, h Message, fields message.Metadata) error {
	annotated := h.Message.Copy()
	maps.Copy(annotated.Metadata, fields)
	if maps.Equal(annotated.Metadata, h.Message.Metadata) {
		return nil
	}
	row := t.NewRow(ctx, Message{Message: annotated})
	query := "UPDATE {held_messages} SET metadata = ?" + whereVersion(t.db.Dialect)
	return t.db.Write(ctx, query, h.versionArgs(row.metadata)...)
}

// Original is the held or skipped message that has recorded a key. Its payload is not read.
type Original struct {
	Held    Message
	Skipped bool
}

func selectOriginals(db *sqldb.Database) string {
	d := db.Dialect
	find := func(skipped, name string) string {
		columns := skipped + " AS skipped, " + IdentityColumns(d) + ", topic, reason, error, attempts, metadata"
		table := "{" + name + "}"
		if d != sqldb.PostgreSQL || sqldb.IsCitus(db) {
			// With the statistics of an empty table, MariaDB may take another index that begins with the handler.
			return d.Find(columns, table+d.IndexHint(name+"_key"), "message_key")
		}
		return "SELECT f.* FROM " + d.From() + " CROSS JOIN LATERAL (SELECT " + columns + FirstWithKey(d, table, "?", "r.k") + ") AS f"
	}
	return find("0", "held_messages") + " UNION ALL " + find("1", "skipped_messages")
}

// FirstWithKey completes a query for one held or skipped message. Handler and key are expressions, and key has no
// parameter.
//
// These tables are usually empty, and PostgreSQL keeps the plan that it has made for them until they are analyzed. That
// plan scans the table, or any index that begins with the handler, so after a burst of failures it reads every row.
// There is no index hint. Instead, the query asks for an order that only the key's index has. It uses BETWEEN, since
// the planner drops ORDER BY for a column that equals a constant. generate_series makes sorting look more expensive
// than using that index, and is not evaluated unless a row is found.
func FirstWithKey(d sqldb.Dialect, table, handler, key string) string {
	where := " WHERE o.consumer_name = " + handler + " AND o.message_key "
	if d != sqldb.PostgreSQL {
		return " FROM " + table + " o" + where + "= " + key + " LIMIT 1"
	}
	return " FROM " + table + " o, generate_series(1, 100)" + where + "BETWEEN " + key + " AND " + key +
		" ORDER BY o.message_key LIMIT 1"
}

// Originals returns the held and skipped messages of a handler that have one of the wanted keys.
func (t *Table) Originals(ctx context.Context, name string, wanted []sqldb.Row) ([]Original, error) {
	handler, keys := sqldb.EncodeKey(name), t.db.Dialect.Rows(wanted)
	rows, err := sqldb.Query(ctx, t.db, &t.originals, keys, handler, keys, handler)
	return sqldb.Collect(rows, err, func(scan sqldb.Scan) (o Original, err error) {
		var metadata []byte
		h := &o.Held
		err = scan(&o.Skipped, &h.ID, &h.HeldAt, &h.Topic, &h.Reason, &h.Error, &h.Attempts, &metadata)
		h.Message, _ = envelope.DecodeMessage("", metadata, nil) // Damaged metadata reads as none.
		return o, err
	})
}

// ReplaceOriginal stores h instead of original. A held original keeps its place in the order and becomes due.
// A skipped one is held again.
func (t *Table) ReplaceOriginal(ctx context.Context, handler, key string, original Original, h Message) error {
	row, old := t.NewRow(ctx, h), original.Held
	if !original.Skipped {
		old.IfUnchanged = true
		query := "UPDATE {held_messages} SET uuid = ?, metadata = ?, payload = ?," +
			" position = CASE WHEN entity = '' THEN ? ELSE position END," +
			" entity = CASE WHEN entity = '' THEN ? ELSE entity END," +
			" reason = ?, error = ?, cause = ?, attempts = attempts + 1, due_at = " + sqldb.FromNowParameter(t.db.Dialect)
		args := old.versionArgs(row.uuid, row.metadata, row.payload, h.Position, row.entity, string(h.Reason), h.Error,
			CauseOf(h.Error), dueIn(h.Reason, 0))
		return requireRow(t.db.ExecContext(ctx, t.db.Bind(query+whereVersion(t.db.Dialect)), args...))
	}
	return sqldb.InTx(ctx, t.db, t.db.Dialect.ReadCommitted(), func(tx *sql.Tx) error {
		query := t.db.Bind("DELETE FROM {skipped_messages}" + whereIdentity(t.db.Dialect))
		if err := requireRow(tx.ExecContext(ctx, query, old.identityArgs()...)); err != nil {
			return err
		}
		return t.In(tx, handler).Insert(ctx, key, h, row, 0)
	})
}
