package core

import (
	"context"
	"database/sql"
	"math/rand/v2"
	"strconv"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// postgres is the protocol of PostgreSQL. A single message's transaction is:
//
//	BEGIN        pgxstore sends it with the claim
//	the claim    also sets the lock timeout, and takes an advisory lock on the tag, by which pg_locks names the session
//	the handler  lockwatch.go ends its long waits for locks
//	SAVEPOINT    only if the driver has seen a sign of an early end, or would hide one
//	COMMIT
//
// Only PostgreSQL has the claims of combined.go and the transactions of chain.go. A group's seal is in seal_postgres.go.
type postgres struct{ standard }

const (
	takeTagLock = "pg_try_advisory_xact_lock(CAST(? AS bigint))"
	fromTagLock = " FROM pg_locks l JOIN pg_stat_activity a ON a.pid = l.pid" +
		" WHERE l.locktype = 'advisory' AND l.objsubid = 1 AND (l.classid::bigint << 32 | l.objid::bigint) = $1"
)

// applyLockLimit is PostgreSQL's expression that sets the limit for this transaction, unless the session has a timeout.
// Its argument is [Tx.postgresLockLimit]. It sets nothing otherwise, because a changed setting slows the commit down.
const applyLockLimit = "COALESCE(NULLIF(current_setting('lock_timeout'), '0'), set_config('lock_timeout', ?, true))"

func (postgres) features() features {
	return features{combinesClaims: true, mayBeOnPgxpool: true, watchesServerID: true}
}

// hideHandler hides the handler's name from the planner in a subquery. If the statistics lack that name, the planner
// expects no rows, and reads all the handler's keys through the retention's index.
func (postgres) hideHandler(query string) string {
	return strings.Replace(query, "consumer_name = ?", "consumer_name = (SELECT CAST(? AS text))", 1)
}

func (postgres) awaitReplica(s *Store) (condition, source string) {
	return sqldb.HasSynchronousStandby, "(SELECT * FROM {processed_messages} WHERE true" + replicatedKey(s.db) + ") AS p"
}

func (g postgres) buildQueries(s *Store) {
	g.buildQueriesWith(s, "("+takeTagLock+"::int + length("+applyLockLimit+"))")
}

// buildQueriesWith takes an integer expression that marks the transaction.
func (postgres) buildQueriesWith(s *Store, mark string) {
	db := s.db
	s.claims = s.newClaimQueries("INSERT"+intoKeys, db.Dialect.Now()+" + "+mark+" * interval '0'", s.server.skipKnown())
	s.claims.unbounded = s.server.waitsLong()

	const limitAndMark = ", (SELECT set_config('lock_timeout', '" + groupLockTimeout + "', true), " + takeTagLock + ") AS t"
	found := findKeys(db, "tableoid, ctid", "{processed_messages}") // A plain DELETE or UPDATE may read the whole table.
	s.groups.queries = groupQueries{
		claim:   s.newGroupClaim(db.Dialect.From() + limitAndMark),
		unclaim: db.Bind(sqldb.DeleteFound("{processed_messages}", found)),
		renew: db.Bind("WITH found AS (" + found + ") UPDATE {processed_messages}" + setRenewed(db) +
			" WHERE ctid = ANY (ARRAY(SELECT ctid FROM found)) AND ((tableoid, ctid) IN (SELECT * FROM found)) IS TRUE"),
	}
}

func (postgres) strongestSeal(ctx context.Context, s *Store) (*sealKind, error) {
	isDirect, err := s.mayChangeSession(ctx)
	if isDirect {
		return sealByCursor, err
	}
	return sealByPooledCursor, err
}

// canLimitWaits spares a transaction without a claim's statement the round trip for its limit and its mark, until one of its
// message's attempts has timed out.
func (postgres) canLimitWaits(tx *Tx) bool {
	return !tx.claim.unrecorded || tx.claim.lockWait.hasTimedOut.Load()
}

// plan draws a random tag, because the advisory lock that it names must be unique on the server.
func (postgres) plan(_ context.Context, tx *Tx) { tx.tag = rand.Int64() } //nolint:gosec // It is no secret.

func (g postgres) begin(p *singleSession) error {
	err := g.standard.begin(p)
	if err == nil && p.tx.store.pipelines && p.tx.claim.separated {
		// The driver would send BEGIN with the claim. Send it now, so that a wait for a busy pooler is not part of the claim.
		_, err = p.tx.ExecContext(p.ctx, "SELECT 1")
	}
	return err
}

func (postgres) appendMark(tx *Tx, args []any) []any {
	return append(args, tx.tag, tx.postgresLockLimit())
}

// postgresLockLimit returns the transaction's limit as a value of lock_timeout.
func (tx *Tx) postgresLockLimit() string { return strconv.FormatInt(tx.lockLimit.Milliseconds(), 10) }

func (postgres) insertAll(ctx context.Context, tx *Tx, handler string, rows []sqldb.Row) (sql.Result, error) {
	return tx.store.groups.queries.claim.ExecTx(ctx, tx.Tx, handler, sqldb.PostgreSQL.Rows(rows), tx.tag)
}

func (postgres) limitGroupWaits(ctx context.Context, tx *Tx) error {
	_, err := tx.ExecContext(ctx, sqldb.SetLocal(tx.store.db, "lock_timeout = '"+groupLockTimeout+"'"))
	return err
}

// afterClaim gives a transaction without a claim's statement its mark and its limit, and starts the watch for locks.
func (postgres) afterClaim(ctx context.Context, tx *Tx) error {
	if tx.claim.unrecorded && tx.mayWaitForLocks() {
		mark := tx.store.db.Bind("SELECT " + takeTagLock + ", " + applyLockLimit)
		if _, err := tx.ExecContext(ctx, mark, tx.tag, tx.postgresLockLimit()); err != nil {
			return err
		}
	}
	tx.watchLocks(ctx)
	return nil
}

// verify saves its round trip unless the driver has seen a sign of an early end.
func (g postgres) verify(ctx context.Context, p *singleSession) error {
	switch signs := p.conn.TxSigns(); {
	case signs.IsIdle:
		return g.checkOpen(ctx, p.tx)
	case signs.HasSentRollback:
		return g.judgeEnd(ctx, p.tx)
	}
	return p.checkClaim(ctx, p.tx.claimVisible)
}

// needsTransaction is a harmless statement that PostgreSQL refuses outside of a transaction.
const needsTransaction = "SAVEPOINT ended"

// checkOpen returns an error if a statement has failed the transaction or rolled it back.
func (g postgres) checkOpen(ctx context.Context, tx *Tx) error {
	_, err := tx.ExecContext(ctx, needsTransaction)
	if !sqldb.NoTransaction(err) {
		return err
	}
	return g.judgeEnd(ctx, tx)
}

// judgeEnd returns an error for a transaction that the handler has ended, unless it has committed. The message has then had
// its effect, which only a recorded claim can show.
func (postgres) judgeEnd(ctx context.Context, tx *Tx) error {
	if tx.claim.unrecorded {
		return ErrTxEnded
	}
	isCommitted, err := tx.claimVisible(ctx, tx.Tx)
	if err == nil && !isCommitted {
		return errRollbackStatement
	}
	return err
}

func (postgres) mayBeRoleChange(err error) bool { return sqldb.PermissionDenied(err) }

func (g postgres) prepare(ctx context.Context, p *singleSession) error {
	if server := &p.tx.store.server; server.SilentRollback || server.HidesTxEnd && !sqldb.HasOpenRows(p.tx.Tx) {
		// The driver's Commit would return nil with nothing committed, and the message would be acked.
		return g.checkOpen(ctx, p.tx)
	}
	return nil
}

func (postgres) abort(ctx context.Context, p *singleSession, cause error) (committed bool, err error) {
	return p.abortAfterProbe(ctx, cause, func() (ended, failed bool) {
		err := p.execUntilDone(ctx, needsTransaction)
		return sqldb.NoTransaction(err), sqldb.Spoilt(err)
	})
}

// isMarked is true even if the claim got no response, because the tag is enough.
func (postgres) isMarked(*Tx) bool { return true }

func (g postgres) isOpenOnServer(ctx context.Context, tx *Tx) (open bool, err error) {
	err = g.intervene(ctx, tx.store, func(ctx context.Context, other *sql.Tx) error {
		return other.QueryRowContext(ctx, "SELECT COUNT(*) > 0"+fromTagLock, tx.tag).Scan(&open)
	})
	return open, err
}

func (postgres) awaitsCommit(ctx context.Context, tx *Tx) (isIdle bool, err error) {
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	const query = "SELECT COUNT(*) > 0" + fromTagLock + " AND a.state = 'idle in transaction'"
	err = tx.store.db.QueryRowContext(ctx, query, tx.tag).Scan(&isIdle)
	return isIdle, err
}

// kill spares a session that waits for the standby. It is in a COMMIT: the store's, or one that the handler has sent itself.
func (g postgres) kill(ctx context.Context, tx *Tx) error {
	return g.intervene(ctx, tx.store, func(ctx context.Context, other *sql.Tx) error {
		const terminate = "SELECT pg_terminate_backend(l.pid)" + fromTagLock + " AND a.wait_event IS DISTINCT FROM 'SyncRep'"
		_, err := other.ExecContext(ctx, terminate, tx.tag)
		return err
	})
}

// intervene is [Store.intervene] with the role that has logged in, because only that role may see and signal its sessions.
// The DSN or a pool's hook may have set another.
func (postgres) intervene(ctx context.Context, s *Store, do func(context.Context, *sql.Tx) error) error {
	return s.intervene(ctx, nil, func(ctx context.Context, other *sql.Tx) error {
		if _, err := other.ExecContext(ctx, "SET LOCAL ROLE NONE"); err != nil {
			return err
		}
		return do(ctx, other)
	})
}
