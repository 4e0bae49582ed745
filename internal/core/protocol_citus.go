package core

import (
	"context"
	"database/sql"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// citus is the protocol of PostgreSQL with the extension Citus. It differs in its claims, for the reason that the package
// comment gives, and in the loss of a worker.
type citus struct{ postgres }

func (c citus) features() features {
	f := c.postgres.features()
	f.combinesClaims, f.isDistributed = false, true
	f.chainObstacle = "on Citus, the wait of a claim cannot be kept from delaying the commit that it follows"
	return f
}

// hideHandler keeps the plain parameter, because a subquery would take the statement off Citus's fast path.
func (citus) hideHandler(query string) string { return query }

// buildQueries leaves the lock timeout out of a single message's claim.
func (c citus) buildQueries(s *Store) { c.buildQueriesWith(s, takeTagLock+"::int") }

func (citus) appendMark(tx *Tx, args []any) []any { return append(args, tx.tag) }

// markOnCoordinator takes the lock on the transaction's tag with a statement of its own, since an UPDATE cannot.
func (tx *Tx) markOnCoordinator(ctx context.Context) error {
	_, err := tx.ExecContext(ctx, tx.store.db.Bind("SELECT "+takeTagLock), tx.tag)
	return err
}

func (citus) renew(ctx context.Context, tx *Tx) error {
	if err := tx.markOnCoordinator(ctx); err != nil {
		return err
	}
	db := tx.store.db
	_, err := tx.ExecContext(ctx, db.Bind("UPDATE {processed_messages}"+setRenewed(db)+whereKey), tx.claim.args()...)
	return err
}

func (c citus) insertAll(ctx context.Context, tx *Tx, handler string, rows []sqldb.Row) (sql.Result, error) {
	db := tx.store.db
	if err := c.limitGroupWaits(ctx, tx); err != nil {
		return nil, err
	}
	if err := tx.markOnCoordinator(ctx); err != nil {
		return nil, err
	}
	values, args := sqldb.ValuesClause(rows, "(?, ?, ?, "+db.Dialect.FromNow(0)+")", func(row sqldb.Row) []any {
		return []any{handler, row.Key, row.Bytes}
	})
	insert := "INSERT INTO {processed_messages} (consumer_name, message_key, fingerprint, processed_at) " + values
	return tx.ExecContext(ctx, db.Bind(insert+tx.store.server.skipKnown()), args...)
}

// hasLostWorker judges by the error, because the coordinator still rolls back properly after it has lost a worker.
func (citus) hasLostWorker(err error) bool { return sqldb.WorkerFailure(err) }

// isWorkerDown reports whether the coordinator cannot reach one of its workers.
func (s *Store) isWorkerDown(ctx context.Context) bool {
	ctx, cancel := healthCheckContext(ctx)
	defer cancel()
	const query = "SELECT COALESCE(bool_and(citus_check_connection_to_node(nodename, nodeport)), true)" +
		" FROM pg_dist_node WHERE groupid <> 0 AND isactive AND noderole = 'primary'"
	var allRespond bool
	err := s.db.QueryRowContext(ctx, query).Scan(&allRespond)
	return err != nil || !allRespond
}
