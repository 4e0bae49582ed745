package sqlshard

import (
	"context"
	"database/sql"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// transaction is a transaction at READ COMMITTED. Its commit and its rollback return when the context of
// [topics.begin] ends, even if the server does not respond. The caller must call Rollback, unless it has called Commit.
type transaction interface {
	sqldb.Querier
	Commit() error
	Rollback() error
}

func (t *topics) begin(ctx context.Context) (tx transaction, err error) {
	if t.dialect != sqldb.MySQL {
		return sqldb.Begin(ctx, t.DB, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
	}
	err = sqldb.SkipDeadConnections(t.DB, func() error {
		conn, err := t.DB.Conn(ctx)
		if err != nil {
			return err
		}
		reserved := sqldb.Reserved(conn)
		if err := reserved.Exec(ctx, "SET TRANSACTION ISOLATION LEVEL READ COMMITTED", "START TRANSACTION"); err != nil {
			reserved.Discard()
			return err
		}
		tx = &mysqlTransaction{Querier: conn, conn: reserved, ctx: ctx}
		return nil
	})
	return tx, err
}

// mysqlTransaction sends the same statements as a [sql.Tx], but with a context. Nothing can interrupt the Commit and
// Rollback of go-sql-driver/mysql, so a server that has stopped responding would keep the caller, and a connection of
// its pool, until TCP gives up. It is not safe for concurrent use.
type mysqlTransaction struct {
	sqldb.Querier
	conn *sqldb.Conn     // nil once the transaction has ended
	ctx  context.Context //nolint:containedctx // It is the transaction's context.
}

func (tx *mysqlTransaction) Commit() error { return tx.end("COMMIT") }

func (tx *mysqlTransaction) Rollback() error { return tx.end("ROLLBACK") }

func (tx *mysqlTransaction) end(statement string) error {
	conn := tx.conn
	if conn == nil {
		return sql.ErrTxDone
	}
	tx.conn = nil
	defer conn.Release()
	err := conn.Exec(tx.ctx, statement)
	if err != nil {
		// The transaction may still be open, and the connection's next user would write in it.
		conn.Discard()
	}
	return err
}
