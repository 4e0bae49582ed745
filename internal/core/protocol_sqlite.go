package core

import (
	"context"
	"database/sql"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// sqlite is the protocol of SQLite. A single message's transaction is BEGIN, the claim, the handler and COMMIT. There is no
// server, and so no session to find or end. A group's seal is in seal_sqlite.go.
type sqlite struct{ standard }

func (sqlite) features() features { return features{isEmbedded: true} }

func (sqlite) buildQueries(s *Store) {
	db, rows := s.db, s.db.Dialect.From()
	s.claims = s.newClaimQueries("INSERT"+intoKeys, db.Dialect.Now(), s.server.skipKnown())
	whereKeys := " WHERE message_key IN (SELECT r.k FROM " + rows + ") AND consumer_name = ?"
	s.groups.queries = groupQueries{
		claim:   s.newGroupClaim(rows),
		unclaim: db.Bind("DELETE FROM {processed_messages}" + whereKeys),
		renew:   db.Bind("UPDATE {processed_messages}" + setRenewed(db) + whereKeys),
	}
}

func (sqlite) strongestSeal(context.Context, *Store) (*sealKind, error) { return sealByForeignKey, nil }

func (sqlite) insertAll(ctx context.Context, tx *Tx, handler string, rows []sqldb.Row) (sql.Result, error) {
	return tx.store.groups.queries.claim.ExecTx(ctx, tx.Tx, handler, sqldb.SQLite.Rows(rows))
}

func (sqlite) locksWholeDatabase() bool { return true }

func (sqlite) verify(ctx context.Context, p *singleSession) error {
	return p.checkClaim(ctx, p.tx.claimVisible)
}

func (sqlite) abort(ctx context.Context, p *singleSession, cause error) (committed bool, err error) {
	return p.abortAfterProbe(ctx, cause, func() (ended, failed bool) {
		return p.execUntilDone(ctx, "BEGIN") == nil, false // BEGIN fails if the transaction is still open.
	})
}

// mayDelayRollback is false, because an interrupted write ends the transaction, and the next statement would commit by itself.
func (sqlite) mayDelayRollback() bool { return false }

// isDirty is false, because closing the connection could delete a database in memory.
func (sqlite) isDirty(*lifetime, error) bool { return false }

// freeStuck rolls back past database/sql, because all other writers need this transaction's lock.
func (sqlite) freeStuck(l *lifetime) { _ = l.conn.Exec(context.Background(), "ROLLBACK") }
