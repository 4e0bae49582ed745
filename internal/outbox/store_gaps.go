package outbox

import (
	"context"
	"database/sql"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Above read committed, MySQL sees the latest commits only with a locking read, which also locks the gap where the
// entity's next output would go. Unrelated entities share gaps, so two transactions that read and then insert deadlock.
// There the outputs are inserted first. The read then stops at the transaction's own row at the latest: it waits for no
// other entity, and no insert follows it.

// markFirst fills in First for outputs that tx has inserted.
func (o *Outbox) markFirst(ctx context.Context, tx *sql.Tx, outputs []Output) error {
	own := map[string]int64{} // The first number of each entity.
	var entities []sqldb.Row
	for _, out := range outputs {
		key := sqldb.EncodeKey(out.Entity)
		if _, seen := own[key]; !seen && key != "" {
			own[key] = out.Number
			watermark := o.tracker.watermark(out.Entity)
			entities = append(entities, sqldb.Row{Key: key, Number: watermark.number, Lowest: watermark.stamp})
		}
	}
	if len(entities) == 0 {
		return nil
	}
	isFirst := map[string]bool{"": true}
	rows, err := o.table.inserts.oldest.QueryTx(ctx, tx, o.consumer, o.table.db.Dialect.Rows(entities))
	err = sqldb.EachRow(rows, err, func() error {
		var key string
		var oldest sql.NullInt64
		err := rows.Scan(&key, &oldest)
		isFirst[key] = oldest.Int64 == own[key]
		return err
	})
	for i := range outputs {
		outputs[i].First = isFirst[sqldb.EncodeKey(outputs[i].Entity)]
	}
	return err
}
