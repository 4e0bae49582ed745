package outbox

import (
	"context"
	"database/sql"
	"iter"
	"slices"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Output is a message that is stored until it is sent.
type Output struct {
	Number  int64  // grows: outputs of an entity are sent in its order
	Entity  string // "" if the order does not matter
	Topic   string
	Message *message.Message

	// First says that no other output of the entity was waiting when this one was stored.
	// So it may be published right after the commit; otherwise its [Outbox] does it.
	First bool
}

// publishing is how long a process may take to publish an output itself before its Outbox does it.
const publishing = 5 * time.Second

// setOutputs sets the statement that stores an output, and the question whether another one is
// waiting. On PostgreSQL and SQLite the statement answers it. On MySQL a question within an
// insert would lock what it reads until the transaction ends.
func (q *claimQueries) setOutputs(db *sqldb.Database, mariaDB bool, locking string) {
	waiting := "SELECT 1 FROM {output_messages} w WHERE w.consumer_name = ? AND w.entity = ? AND w.number > ?"
	now, at, later := db.Dialect.Now(), db.Dialect.FromNow(0), db.Dialect.FromNow(publishing)
	q.outputs = "INSERT INTO {output_messages} (consumer_name, entity, topic, uuid, metadata, payload, error, stored_at, due_at) VALUES "
	q.outputRow = "(?, ?, ?, ?, ?, ?, '', " + now + ", CASE WHEN ? THEN " + at + " ELSE " + later + " END)"
	if db.Dialect == sqldb.MySQL {
		q.output.Text, q.waiting.Text = db.Bind(q.outputs+q.outputRow), db.Bind("SELECT EXISTS ("+waiting+locking+")")
	} else {
		q.output.Text = db.Bind(q.outputs + strings.Replace(q.outputRow, "WHEN ?", "WHEN ? <> '' AND EXISTS ("+waiting+")", 1) + " RETURNING number, due_at > stored_at")
	}
	if db.Dialect == sqldb.PostgreSQL {
		q.allOutputs = db.Bind(strings.TrimSuffix(q.outputs, "VALUES ") + "SELECT ?, entity, topic, uuid, substr(content, start, payload - start), substr(content, payload, size), '', " + now +
			", CASE WHEN waits = 1 THEN " + at + " ELSE " + later + " END FROM (SELECT CAST(? AS bytea) AS content) AS c," +
			" unnest(CAST(? AS text[]), CAST(? AS text[]), CAST(? AS text[]), CAST(? AS int[]), CAST(? AS int[]), CAST(? AS int[]), CAST(? AS int[]))" +
			" AS o (entity, topic, uuid, start, payload, size, waits) RETURNING number")
	}
	if db.Dialect != sqldb.MySQL || mariaDB { // MySQL can't return the numbers of several
		q.allWaiting.Text = db.Bind("SELECT r.k FROM " + db.Dialect.From() + " WHERE (" + strings.Replace(strings.Replace(waiting, "w.entity = ?", "w.entity = r.k", 1), "> ?", "> r.n", 1) +
			" LIMIT 1" + locking + ") IS NOT NULL")
	}
}

// Store stores outputs in the order in which they are to leave, for the [Outbox] that is
// named after the claim's handler, and fills in Number and First. It must be the last thing
// that happens in the transaction: so whatever an output depends on has a lower number.
func (outbox *Outbox) Store(ctx context.Context, tx *sql.Tx, outputs []Output) error {
	if len(outputs) > 2 && outbox.from.claims.allWaiting.Text != "" {
		return outbox.storeAll(ctx, tx, outputs)
	}
	first := map[string]bool{} // by entity: what is before the first one of this call
	for i := range outputs {
		o := &outputs[i]
		if err := outbox.store(ctx, tx, o); err != nil {
			return err
		}
		if before, again := first[o.Entity]; again {
			o.First = before
		} else if o.Entity != "" {
			first[o.Entity] = o.First
		}
	}
	return nil
}

// store inserts one output, which this process publishes if it is the first.
func (o *Outbox) store(ctx context.Context, tx *sql.Tx, out *Output) error {
	q := &o.from.claims
	name, entity := sqldb.EncodeKey(o.name), sqldb.EncodeKey(out.Entity)
	others := []any{name, entity, o.lastSent(out.Entity)}
	args := o.values(out)
	args = args[:len(args)-1] // the database finds out whether it waits
	if q.waiting.Text == "" {
		return q.output.ScanTx(ctx, tx, append(append(args, entity), others...), &out.Number, &out.First)
	}
	waiting := false
	if out.Entity != "" {
		if err := q.waiting.ScanTx(ctx, tx, others, &waiting); err != nil {
			return err
		}
	}
	result, err := q.output.ExecTx(ctx, tx, append(args, waiting)...)
	if err != nil {
		return err
	}
	out.First = !waiting
	out.Number, err = result.LastInsertId()
	return err
}

// encode gives an output its time, and returns it as it is stored.
func (o *Outbox) encode(msg *message.Message) (uuid string, metadata, payload []byte) {
	envelope.Stamp(msg, o.from.now())
	return envelope.EncodeMessage(msg.UUID, msg.Metadata, msg.Payload)
}

// values are those of an output's row.
func (o *Outbox) values(out *Output) []any {
	uuid, metadata, payload := o.encode(out.Message)
	return []any{sqldb.EncodeKey(o.name), sqldb.EncodeKey(out.Entity), out.Topic, uuid, metadata, payload, !out.First}
}

// insert returns the statement that stores up to a page of outputs, since one takes 32,766
// parameters or more.
func (o *Outbox) insert(outputs []Output, returning string) (query string, args []any) {
	for i := range outputs {
		args = append(args, o.values(&outputs[i])...)
	}
	q := &o.from.claims
	return o.from.db.Bind(q.outputs + q.outputRow + strings.Repeat(", "+q.outputRow, len(outputs)-1) + returning), args
}

// insertNumbered is insert, and returns the numbers. On PostgreSQL it is one statement for any number of
// outputs, since each connection would prepare, plan and keep one for each. Arrays go as text, so the
// bytes of all messages are one parameter beside them.
func (o *Outbox) insertNumbered(outputs []Output) (query string, args []any) {
	if query = o.from.claims.allOutputs; query == "" {
		return o.insert(outputs, " RETURNING number")
	}
	n := len(outputs)
	entities, topics, uuids := make([]string, n), make([]string, n), make([]string, n)
	starts, payloads, sizes, waits := make([]int64, n), make([]int64, n), make([]int64, n), make([]int64, n)
	content, at := make([][]byte, 0, 2*n), int64(1)
	for i, out := range outputs {
		uuid, metadata, payload := o.encode(out.Message)
		entities[i], topics[i], uuids[i] = sqldb.EncodeKey(out.Entity), out.Topic, uuid
		starts[i], payloads[i], sizes[i] = at, at+int64(len(metadata)), int64(len(payload))
		content, at = append(content, metadata, payload), payloads[i]+sizes[i]
		if !out.First {
			waits[i] = 1
		}
	}
	numbers := sqldb.PostgreSQL.Numbers
	return query, []any{
		sqldb.EncodeKey(o.name), slices.Concat(content...), sqldb.Texts(entities), sqldb.Texts(topics), sqldb.Texts(uuids),
		numbers(starts), numbers(payloads), numbers(sizes), numbers(waits),
	}
}

// packet is how many bytes of payloads one statement stores at most. MariaDB takes 16 MiB by
// default, with all that is escaped.
const packet = 4 << 20

// parts cuts outputs into what one statement stores.
func parts(outputs []Output) iter.Seq[[]Output] {
	return func(yield func([]Output) bool) {
		for len(outputs) > 0 {
			size, n := 0, 0
			for ; n < min(page, len(outputs)) && (n == 0 || size+len(outputs[n].Message.Payload) <= packet); n++ {
				size += len(outputs[n].Message.Payload)
			}
			if !yield(outputs[:n]) {
				return
			}
			outputs = outputs[n:]
		}
	}
}

// storeAll is store for several outputs, in a few statements.
func (o *Outbox) storeAll(ctx context.Context, tx *sql.Tx, outputs []Output) error {
	last := map[string]int64{}
	for _, out := range outputs {
		if out.Entity != "" {
			last[sqldb.EncodeKey(out.Entity)] = o.lastSent(out.Entity)
		}
	}
	var entities []sqldb.Row
	for entity, number := range last {
		entities = append(entities, sqldb.Row{Key: entity, Number: number})
	}
	waiting := map[string]bool{}
	if len(entities) > 0 {
		found, err := queryAll[string](ctx, tx, &o.from.claims.allWaiting, o.from.db.Dialect.Rows(entities), sqldb.EncodeKey(o.name))
		if err != nil {
			return err
		}
		for _, entity := range found {
			waiting[entity] = true
		}
	}
	for part := range parts(outputs) {
		for i := range part {
			part[i].First = !waiting[sqldb.EncodeKey(part[i].Entity)]
		}
		query, args := o.insertNumbered(part)
		numbers, err := queryAll[int64](ctx, tx, &sqldb.Statement{Text: query}, args...)
		if err != nil {
			return err
		}
		slices.Sort(numbers) // they were given out in the order of the rows
		for i := range part {
			part[i].Number = numbers[i]
		}
	}
	return nil
}

// queryAll returns the only column of a query.
func queryAll[T any](ctx context.Context, tx *sql.Tx, query *sqldb.Statement, args ...any) (all []T, err error) {
	rows, err := query.QueryTx(ctx, tx, args...)
	err = sqldb.EachRow(rows, err, func() error {
		var value T
		err := rows.Scan(&value)
		all = append(all, value)
		return err
	})
	return all, err
}
