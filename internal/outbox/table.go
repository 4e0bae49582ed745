package outbox

import (
	"context"
	"database/sql"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/membership"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	// maxConnections bounds the connections that all outboxes of a store use outside their callers' transactions.
	maxConnections = 4

	readTimeout     = 30 * time.Second
	writeTimeout    = 5 * time.Second
	numbersPerWrite = 1000
)

// TableConfig is what a [Table] needs from its store.
type TableConfig struct {
	DB       *sqldb.Database
	Registry *membership.Registry
	Now      func() time.Time // The database's clock.
	MariaDB  bool
	Locking  string // The clause that makes a SELECT in a handler's transaction see the latest commits.
}

// Table is the table output_messages, shared by all outboxes of a store. It is safe for concurrent use.
type Table struct {
	db       *sqldb.Database
	registry *membership.Registry
	now      func() time.Time

	inserts insertQueries
	remove  sqldb.Statement

	connections chan struct{}
	tracing     atomic.Pointer[Propagator]
	running     sync.Map // The standalone outboxes that this process runs, by name.
}

// OpenTable prepares the table's statements.
func OpenTable(ctx context.Context, config TableConfig) (*Table, error) {
	db := config.DB
	t := &Table{
		db:          db,
		registry:    config.Registry,
		now:         config.Now,
		inserts:     newInsertQueries(config),
		remove:      sqldb.Statement{Text: db.Bind(db.Dialect.ChangeRows("{output_messages}", "number", ""))},
		connections: make(chan struct{}, maxConnections),
	}
	q := &t.inserts
	if err := sqldb.Prepare(ctx, db.DB, db.Dialect, &q.one, &q.isQueued, &q.queuedEntities, &t.remove); err != nil {
		return nil, err
	}
	return t, nil
}

// withConnection runs do within the limit on connections.
func (t *Table) withConnection(ctx context.Context, timeout time.Duration, do func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	select {
	case t.connections <- struct{}{}:
		defer func() { <-t.connections }()
		return do(ctx)
	case <-ctx.Done():
		return ctx.Err()
	}
}

// read calls scan for each row of a query.
func (t *Table) read(ctx context.Context, scan func(*sql.Rows) error, query string, args ...any) error {
	return t.withConnection(ctx, readTimeout, func(ctx context.Context) error {
		rows, err := t.db.QueryContext(ctx, t.db.Bind(query), args...)
		return sqldb.EachRow(rows, err, func() error { return scan(rows) })
	})
}

// write runs a statement even if ctx is cancelled, because it records what has already happened.
func (t *Table) write(ctx context.Context, statement *sqldb.Statement, args ...any) error {
	return t.withConnection(context.WithoutCancel(ctx), writeTimeout, func(ctx context.Context) error {
		return sqldb.Retry(ctx, writeTimeout, func() error {
			_, err := statement.Exec(ctx, t.db.DB, args...)
			return err
		})
	})
}

func (t *Table) writeRows(ctx context.Context, statement *sqldb.Statement, numbers []int64) error {
	for chunk := range slices.Chunk(numbers, numbersPerWrite) {
		if err := t.write(ctx, statement, t.db.Dialect.Numbers(chunk)); err != nil {
			return err
		}
	}
	return nil
}

func (t *Table) statement(query string) *sqldb.Statement {
	return &sqldb.Statement{Text: t.db.Bind(query)}
}

func (t *Table) delete(ctx context.Context, numbers []int64) error {
	return t.writeRows(ctx, &t.remove, numbers)
}

// setDue lets the relay publish outputs after a delay.
func (t *Table) setDue(ctx context.Context, numbers []int64, after time.Duration) error {
	query := t.db.Dialect.ChangeRows("{output_messages}", "number", "due_at = "+t.db.Dialect.FromNow(after))
	return t.writeRows(ctx, t.statement(query), numbers)
}

func (t *Table) recordRefusal(ctx context.Context, number int64, reason string, backoff time.Duration) error {
	update := t.statement("UPDATE {output_messages} SET attempts = attempts + 1, error = ?, due_at = " +
		t.db.Dialect.FromNow(backoff) + " WHERE number = ?")
	err := t.write(ctx, update, reason, number)
	if sqldb.DataError(err) { // The database's encoding lacks a character.
		return t.write(ctx, update, strconv.QuoteToASCII(reason), number)
	}
	return err
}

// rewrite replaces the message of a stored output. It also compares the UUID, because after a lost commit reply the
// row may have been rolled back, and SQLite then reuses its number.
func (t *Table) rewrite(ctx context.Context, out Output, msg *message.Message) error {
	oldUUID, _, _ := envelope.EncodeMessage(out.Message.UUID, nil, nil)
	uuid, metadata, payload := envelope.EncodeMessage(msg.UUID, msg.Metadata, msg.Payload)
	update := t.statement("UPDATE {output_messages} SET uuid = ?, metadata = ?, payload = ? WHERE number = ? AND uuid = ?")
	return t.write(ctx, update, uuid, metadata, payload, out.Number, oldUUID)
}

func numbersOf(outputs []Output) []int64 {
	numbers := make([]int64, len(outputs))
	for i, out := range outputs {
		numbers[i] = out.Number
	}
	return numbers
}
