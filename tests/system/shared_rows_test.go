package system_test

import (
	"context"
	"database/sql"
	"fmt"
	"hash/crc32"

	"github.com/stretchr/testify/require"
)

// One event in 25 counts itself in one of two rows. Transactions with several events lock them in either order, and
// so deadlock now and then.
const sharedRows, sharedRowPeriod = 2, 50

func sharedRowOf(entity, number string) (row uint32, ok bool) {
	row = crc32.ChecksumIEEE([]byte(entity+"/"+number)) % sharedRowPeriod
	return row, row < sharedRows
}

func updateSharedRow(ctx context.Context, tx *sql.Tx, entity, number string) error {
	row, ok := sharedRowOf(entity, number)
	if !ok {
		return nil
	}
	_, err := tx.ExecContext(ctx, fmt.Sprint("UPDATE shared SET events = events + 1 WHERE id = ", row))
	return err
}

func (tr *trial) createSharedRows() {
	tr.SharedRows = true
	tr.exec("CREATE TABLE shared (id integer PRIMARY KEY, events integer NOT NULL)")
	for row := range sharedRows {
		tr.exec(fmt.Sprintf("INSERT INTO shared (id, events) VALUES (%d, 0)", row))
	}
}

func (tr *trial) checkSharedRows() {
	rows := check(tr.db.QueryContext(tr.Context(), "SELECT entity, number FROM history"))(tr)
	defer rows.Close()
	want := 0
	for rows.Next() {
		var entity, number string
		tr.must(rows.Scan(&entity, &number))
		if _, ok := sharedRowOf(entity, number); ok {
			want++
		}
	}
	tr.must(rows.Err())
	require.Equal(tr, want, tr.count("SELECT SUM(events) FROM shared"), "updates of the shared rows")
}
