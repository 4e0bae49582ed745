package outbox

import (
	"context"
	"database/sql"
	"slices"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Deferred holds outputs whose inserts are sent in the same request as the COMMIT of a PostgreSQL transaction.
type Deferred struct {
	// Steps must be the transaction's last statements. It is empty if nothing is left to insert.
	Steps []*sqldb.Step

	outputs []Output // The caller's slice.
	// results has copies of the outputs without a delay. Steps write to the copies, because the steps of a commit that
	// has timed out may still run at any time.
	results []Output
	queued  map[string]bool
}

// Defer is [Outbox.Store], but leaves the inserts of outputs without a delay to the caller. After the commit,
// [Deferred.Confirm] fills in Number and First. If the response to the commit is lost, use [Recover] instead.
func Defer(ctx context.Context, o *Outbox, tx *sql.Tx, outputs []Output) (*Deferred, error) {
	immediate, err := o.stampAndSchedule(ctx, tx, outputs)
	d := &Deferred{outputs: outputs, results: slices.Clone(immediate)}
	switch {
	case err != nil || len(immediate) == 0:
	case o.insertsMany(immediate):
		d.addMany(o)
	default:
		for i := range d.results {
			d.addOne(o, &d.results[i])
		}
	}
	return d, err
}

func (d *Deferred) addOne(o *Outbox, out *Output) {
	d.Steps = append(d.Steps, &sqldb.Step{
		Text: o.table.plans.current(o.table.inserts.one.Text),
		Args: append(o.rowValues(*out), o.predecessorArgs(out.Entity)...),
		Scan: func(row sqldb.RowScanner) error { return row.Scan(&out.Number, &out.First) },
	})
}

func (d *Deferred) addMany(o *Outbox) {
	d.queued = map[string]bool{}
	if entities := o.watermarkRows(d.results); len(entities) > 0 {
		d.Steps = append(d.Steps, &sqldb.Step{
			Text: o.table.plans.current(o.table.inserts.queuedEntities.Text),
			Args: []any{o.table.db.Dialect.Rows(entities), o.consumer},
			Scan: func(row sqldb.RowScanner) error {
				var key string
				err := row.Scan(&key)
				d.queued[key] = true
				return err
			},
		})
	}
	for chunk := range insertChunks(d.results) {
		query, args := o.reserveStatement(chunk)
		d.Steps = append(d.Steps, &sqldb.Step{
			Text: query + " RETURNING number",
			Args: args,
			Scan: func(row sqldb.RowScanner) error {
				out := &chunk[0]
				chunk = chunk[1:]
				return row.Scan(&out.Number)
			},
		})
	}
}

// Confirm completes the outputs of [Defer]. Call it only after the commit has succeeded.
func (d *Deferred) Confirm() {
	numbers := make([]int64, len(d.results))
	for i, out := range d.results {
		numbers[i] = out.Number
	}
	slices.Sort(numbers) // Numbers are assigned in row order, but RETURNING may list them in any order.
	for i := range d.results {
		out := &d.results[i]
		out.Number = numbers[i]
		if d.queued != nil {
			out.First = !d.queued[sqldb.EncodeKey(out.Entity)]
			continue
		}
		// Only outputs of earlier transactions make First false, so an entity's outputs in this transaction all get the
		// same value.
		out.First = d.results[slices.IndexFunc(d.results, func(o Output) bool { return o.Entity == out.Entity })].First
	}
	fillIn(d.outputs, d.results)
}

// Recover looks up the numbers of outputs of [Defer] whose commit had no response. It leaves out the outputs whose rows
// are missing: either the commit failed, or the relay has taken them over, as it would after a crash.
func Recover(ctx context.Context, o *Outbox, outputs []Output) (found []Output, err error) {
	numbers := map[string][]int64{}
	for i, out := range outputs {
		if out.isScheduled() || out.Number != 0 {
			found = append(found, out)
			continue
		}
		left, known := numbers[out.Entity]
		if !known {
			if left, err = o.storedNumbers(ctx, out); err != nil {
				return nil, err
			}
			if len(left) != countImmediate(outputs[i:], out.Entity) {
				left = nil
			}
		}
		if len(left) > 0 {
			out.Number, left = left[0], left[1:]
			found = append(found, out)
		}
		numbers[out.Entity] = left
	}
	return found, nil
}

// storedNumbers returns the numbers of the entity's outputs that were stored together with out.
func (o *Outbox) storedNumbers(ctx context.Context, out Output) (numbers []int64, err error) {
	query := "SELECT number FROM {output_messages} WHERE consumer_name = ? AND entity = ? AND stored_at = " +
		stampParameter(o.table.db.Dialect) + " ORDER BY number"
	err = o.table.read(ctx, func(rows *sql.Rows) error {
		numbers = append(numbers, 0)
		return rows.Scan(&numbers[len(numbers)-1])
	}, query, o.consumer, sqldb.EncodeKey(out.Entity), stampValue(out.stamp))
	return numbers, err
}

func countImmediate(outputs []Output, entity string) (n int) {
	for _, out := range outputs {
		if out.Entity == entity && !out.isScheduled() {
			n++
		}
	}
	return n
}
