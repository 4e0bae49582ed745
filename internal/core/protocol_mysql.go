package core

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// mysql is the protocol of MySQL and MariaDB.
//
// MySQL rolls a whole transaction back at a deadlock, and then commits each later statement by itself. A handler or a
// stored procedure that goes on after that error would leave half of its writes, without the claim. So a single message's
// transaction runs with autocommit off, which keeps those later writes uncommitted, and it commits only after it has
// confirmed that its claim is still there:
//
//	SET autocommit = 0   also sets the isolation level, the lock timeouts and the idle timeout
//	START TRANSACTION
//	the claim            writes the tag into the microseconds of processed_at, and returns the session's id
//	the handler
//	UPDATE               raises the claim's tag by tagCount, or finds no row
//	COMMIT
//	SET autocommit = 1   unless the server confirms this, the connection is closed
//
// A handler can also commit its claim unnoticed, through DDL or a procedure: START TRANSACTION commits and begins anew. After
// a failure, a durable claim was committed either by the handler or by a concurrent duplicate. The tag tells them apart: a
// durable row with the transaction's tag, not raised, was committed early, by the handler.
//
// That is why the confirmation writes. If the COMMIT is lost after an early commit, so are the handler's later writes, and
// only the tag shows that the recorded key is no proof of them. A savepoint would show that too, but costs another round trip.
//
// Behind a proxy that cannot turn autocommit off, only the tag remains: see [mysql.probe]. A group's seals are in
// seal_mysql.go.
type mysql struct{ standard }

// mysqlState is what [mysql] knows about one transaction.
type mysqlState struct {
	idleLimit   time.Duration // See Tx.chooseIdleLimit.
	began       time.Time
	sessionID   atomic.Int64          // It is valid on the server where the claim has the tag and is still locked.
	witness     atomic.Pointer[Claim] // See mysql.afterClaim.
	isConfirmed atomic.Bool           // See mysql.prepare.
}

var (
	errUndone = errors.New("deduplicator: the transaction was rolled back while the handler ran, so its later writes " +
		"were discarded too; did the handler or a stored procedure go on after a deadlock, or send ROLLBACK?")

	errRestLost = fmt.Errorf("%w: it has committed early, as DDL or a procedure can, and the commit of its later "+
		"writes has failed", ErrTxEnded)
)

// tagCount is the number of different tags. If two processes use the same tag for one key, a duplicate can be held for
// an operator.
const tagCount = 500_000

// taggedNow is MySQL's current second, with tag as its fraction.
func taggedNow(tag string) string { return "UTC_TIMESTAMP() + INTERVAL " + tag + " MICROSECOND" }

// reportSession is an SQL expression with the value 0. As a side effect, MySQL returns the session's id as the insert id.
const reportSession = "0 * LAST_INSERT_ID(CONNECTION_ID())"

const (
	whereTagged = whereKey + " AND MICROSECOND(processed_at) = ?"
	countTagged = "SELECT COUNT(*) FROM {processed_messages}" + whereTagged
)

// countKnown ends an insert of keys on MySQL. The update changes the row, so that a new key counts as 1 and a known one
// as 2, with clientFoundRows and without (MySQL manual, "INSERT ... ON DUPLICATE KEY UPDATE").
const countKnown = " ON DUPLICATE KEY UPDATE " + touchKey

// touchKey changes a key's row on MySQL, and keeps its tag.
const touchKey = "processed_at = processed_at + INTERVAL 1 SECOND"

// tableLockTimeout is how long a claim waits on MySQL for a lock on its whole table, such as a backup's. The server must
// end that wait before claimTimeout closes the connection, or it would keep a waiting session for each attempt.
const tableLockTimeout = claimTimeout - 2*time.Second

// tagQueries are the statements that find a transaction's row just before its commit.
type tagQueries struct{ raise, dropWitness sqldb.Statement }

func (mysql) features() features { return features{preparesAll: true} }

// lockingRead is needed under repeatable read, where a plain query reads the state of the transaction's beginning.
func (mysql) lockingRead(isolation sql.IsolationLevel) string {
	if isolation == sql.LevelReadCommitted {
		return ""
	}
	return " LOCK IN SHARE MODE"
}

func (mysql) buildQueries(s *Store) {
	db, server, now := s.db, s.server, taggedNow("? + "+reportSession)
	s.claims = s.newClaimQueries(server.insertKeys(db, claimTimeout, tableLockTimeout), now, countKnown)
	if s.claims.unbounded = !server.MariaDB && server.waitsLong(); !s.claims.unbounded {
		s.claims.patient.Text = db.Bind(server.insertKeys(db, claimTimeout, 0) + claimValues(now) + countKnown)
	}

	raise := "UPDATE {processed_messages} SET processed_at = processed_at + INTERVAL " + strconv.Itoa(tagCount) + " MICROSECOND"
	s.tags.raise.Text = db.Bind(raise + whereTagged)
	s.tags.dropWitness.Text = db.Bind("DELETE FROM {processed_messages}" + whereTagged)

	insert := server.insertKeys(db, time.Second, time.Second) + " (message_key, fingerprint, processed_at, consumer_name) VALUES "
	keys := db.Dialect.From() + " STRAIGHT_JOIN {processed_messages} p ON p.message_key = r.k AND p.consumer_name = ?"
	s.groups.queries = groupQueries{
		insert:  db.Bind(insert),
		unclaim: db.Bind("DELETE p FROM " + keys),
		renew:   db.Bind("UPDATE " + keys + setRenewed(db)),
	}
}

// insertKeys begins an insert of keys that waits for a row's lock and for the table's no longer than given, as far as the
// server can limit one statement. MySQL's SET_VAR hint does not apply to rows: the context bounds that wait. A shorter wait
// for tables in the DSN stays as it is, and so does any such wait if forTable is 0.
func (s server) insertKeys(db *sqldb.Database, forRow, forTable time.Duration) string {
	forTable = min(forTable, s.TableLockWait)
	switch {
	case s.MariaDB && forTable == 0:
		return fmt.Sprintf("SET STATEMENT innodb_lock_wait_timeout = %d FOR INSERT", forRow/time.Second) + intoKeys
	case s.MariaDB:
		const limits = "SET STATEMENT innodb_lock_wait_timeout = %d, lock_wait_timeout = %d FOR INSERT"
		return fmt.Sprintf(limits, forRow/time.Second, forTable/time.Second) + intoKeys
	case sqldb.ProductOf(db).Name == sqldb.MySQLServer && forTable > 0:
		return fmt.Sprintf("INSERT /*+ SET_VAR(lock_wait_timeout = %d) */", forTable/time.Second) + intoKeys
	}
	return "INSERT" + intoKeys
}

func (mysql) strongestSeal(ctx context.Context, s *Store) (*sealKind, error) {
	switch {
	case s.server.Galera:
		return sealOnGalera, nil
	case s.config.NoXA:
		return sealWithNoXA, nil
	}
	err := s.probeXA(ctx)
	if sqldb.Answered(err) {
		return sealWhileXARefused, nil
	}
	return sealByXA, err
}

// probe sets [Store.suspendsAutocommit]. MySQL's imitations and proxies may not take the statements around a transaction.
func (m mysql) probe(ctx context.Context, s *Store) error {
	conn, err := sqldb.Reserve(ctx, s.db.DB)
	if err != nil {
		return err
	}
	limits := waitLimits{lock: s.server.LockLimit, idle: s.server.IdleWait}
	err = conn.Exec(ctx, s.server.suspend(limits), "START TRANSACTION", "COMMIT NO RELEASE", s.server.resume(limits))
	if err == nil {
		level := "REPLACE(LOWER(@@session." + s.server.LevelVariable + "), '-', ' ')"
		s.suspendsAutocommit, err = conn.Ask(ctx, "SELECT @@autocommit = 1 AND "+level+" = '"+s.server.Level+"'")
	}
	if s.suspendsAutocommit {
		conn.Release()
		return nil
	}
	conn.Discard()
	if isRefused := sqldb.Answered(err) && !sqldb.OverQuota(err) && !sqldb.Transient(err); err != nil && !isRefused {
		return err
	}
	if s.server.IdleWait > 0 {
		// It may refuse only wait_timeout, which must not cost the other settings.
		s.server.IdleWait = 0
		return m.probe(ctx, s)
	}
	s.server.LockLimit = 0
	s.Warn("the database or its proxy cannot turn autocommit off for one transaction, so a handler that goes on after a " +
		"deadlock commits only its later writes, and a long lock can poison messages: return every statement's error, " +
		"and set innodb_lock_wait_timeout and lock_wait_timeout to 5")
	return nil
}

func (mysql) plan(ctx context.Context, tx *Tx) {
	tx.tag, tx.mysql.idleLimit = tx.store.lastTag.Add(1)%tagCount, tx.chooseIdleLimit(ctx)
}

// idleMargin leaves an attempt that has timed out the time for an orderly rollback.
const idleMargin = 3 * time.Second

// chooseIdleLimit returns MySQL's wait_timeout for a transaction with the context ctx, or 0 to keep the session's.
//
// The store learns a transaction's session from the response to a new claim. If the connection goes silent before
// that response, or the claim was a duplicate's, the store cannot end the session. The server would keep the key locked for
// its wait_timeout of eight hours, and the message's entity would stop.
//
// So a transaction whose attempt has a time limit lowers wait_timeout to just above that limit. The server then ends only
// a session whose transaction the store has given up already.
func (tx *Tx) chooseIdleLimit(ctx context.Context) time.Duration {
	usual := tx.store.server.IdleWait
	if usual == 0 {
		return 0
	}
	limit := usual
	if timeout := tx.claim.Timeout; timeout > 0 {
		limit = min(limit, timeout)
	}
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, max(0, time.Until(deadline)))
	}
	if limit += idleMargin; limit >= usual {
		return 0
	}
	return limit
}

// waitLimits are the limits that a transaction gives its session. A limit of 0 keeps the session's own.
type waitLimits struct{ lock, idle time.Duration }

func (tx *Tx) waitLimits() waitLimits {
	return waitLimits{lock: tx.lockLimit, idle: tx.mysql.idleLimit}
}

// limitedWaits returns MySQL's assignments that set the limits.
func (s server) limitedWaits(limits waitLimits) []string {
	return s.assignWaits(limits, func(limit, _ time.Duration) time.Duration { return limit })
}

// restoredWaits returns the assignments that undo limitedWaits. They have numbers, because Vitess refuses DEFAULT, and
// ProxySQL answers it by locking the connection to one hostgroup.
func (s server) restoredWaits(limits waitLimits) []string {
	return s.assignWaits(limits, func(_, usual time.Duration) time.Duration { return usual })
}

// assignWaits assigns each variable that has a limit. Choose picks either that limit or the pool's usual value.
func (s server) assignWaits(limits waitLimits, choose func(limit, usual time.Duration) time.Duration) (all []string) {
	assign := func(name string, limit, usual time.Duration) {
		if limit > 0 {
			all = append(all, name+" = "+inSeconds(choose(limit, usual)))
		}
	}
	for _, variable := range s.UnsetLockWaits {
		assign(variable.Name, limits.lock, variable.Usual)
	}
	assign("wait_timeout", limits.idle, s.IdleWait)
	return all
}

func inSeconds(d time.Duration) string { return strconv.Itoa(int(d / time.Second)) }

func (m mysql) begin(p *singleSession) error {
	p.tx.mysql.began = time.Now()
	if !p.tx.store.suspendsAutocommit {
		return m.standard.begin(p)
	}
	if err := p.conn.Exec(p.ctx, p.tx.store.server.suspend(p.tx.waitLimits())); err != nil {
		return err
	}
	return p.beginTx(nil)
}

// suspend returns the statement that precedes a message's transaction. It sets the isolation level too, which saves the
// driver's round trip for that. It sets the session's level and not the next transaction's, because ProxySQL takes any
// assignment for the session's, and the level would then stay.
func (s server) suspend(limits waitLimits) string {
	return s.set("autocommit = 0", s.limitedWaits(limits), s.Isolation.String())
}

// resume returns the statement that undoes suspend. It commits a transaction that is still open.
func (s server) resume(limits waitLimits) string {
	return s.set("autocommit = 1", s.restoredWaits(limits), s.Level)
}

// set returns MySQL's statement that assigns autocommit, the waits, and the level if the store has one of its own.
func (s server) set(autocommit string, waits []string, level string) string {
	settings := append([]string{autocommit}, waits...)
	if s.TxOptions != nil {
		settings = append(settings, s.LevelVariable+" = '"+strings.ToUpper(strings.ReplaceAll(level, " ", "-"))+"'")
	}
	return "SET " + strings.Join(settings, ", ")
}

func (mysql) beforeSeal(ctx context.Context, s *sealedSession) error {
	return s.set(ctx, s.tx.store.server.limitedWaits(s.tx.waitLimits()))
}

// set makes assignments to MySQL's session, if there are any.
func (s *sealedSession) set(ctx context.Context, assignments []string) error {
	if len(assignments) == 0 {
		return nil
	}
	return s.conn.Exec(ctx, "SET "+strings.Join(assignments, ", "))
}

func (mysql) appendMark(tx *Tx, args []any) []any { return append(args, tx.tag) }

// noteMark saves the session's id, which the claim's statement returns as its insert id.
func (mysql) noteMark(tx *Tx, result sql.Result) {
	if id, err := result.LastInsertId(); err == nil {
		tx.mysql.sessionID.CompareAndSwap(0, id)
	}
}

func (mysql) insertAll(ctx context.Context, tx *Tx, handler string, rows []sqldb.Row) (sql.Result, error) {
	return tx.ExecContext(ctx, tx.store.groups.queries.insert+sqldb.Values(rows, tx.timeOfClaim(), handler)+countKnown)
}

// timeOfClaim returns MySQL's expressions for the times of a group's claims. The first one marks the transaction.
func (tx *Tx) timeOfClaim() func(sqldb.Row) string {
	tag, firstKey := strconv.FormatInt(tx.tag, 10), sqldb.EncodeKey(tx.claim.Key)
	first, others := taggedNow(tag+" + "+reportSession), sqldb.MySQL.Now()
	return func(row sqldb.Row) string {
		if row.Key == firstKey {
			return first
		}
		return others
	}
}

// afterClaim inserts a witness if the claim has written no row, as for stale rejection alone. A witness is a random key that
// stands in for the claim until prepare deletes it.
func (m mysql) afterClaim(ctx context.Context, tx *Tx) error {
	if !tx.store.suspendsAutocommit || m.isMarked(tx) {
		return nil
	}
	witness := Claim{Handler: tx.claim.Handler, Key: "witness " + rand.Text()}
	tx.mysql.witness.Store(&witness)
	_, err := tx.insert(ctx, witness)
	return err
}

// taggedRow returns the arguments of whereKey for the row that has the transaction's tag: its witness, or else the
// first message's key.
func (tx *Tx) taggedRow() []any {
	if witness := tx.mysql.witness.Load(); witness != nil {
		return witness.args()
	}
	return tx.claim.args()
}

// tagVisible reports whether db sees the transaction's row with its tag not raised.
func (tx *Tx) tagVisible(ctx context.Context, db sqldb.Querier) (bool, error) {
	return tx.hasTag(ctx, db, tx.tag)
}

// hasTag reports whether db sees the transaction's row with the given tag.
func (tx *Tx) hasTag(ctx context.Context, db sqldb.Querier, tag int64) (has bool, err error) {
	err = db.QueryRowContext(ctx, tx.store.db.Bind(countTagged), append(tx.taggedRow(), tag)...).Scan(&has)
	return has, err
}

func (mysql) alwaysLimitsWaits() bool { return true }

// verify leaves the check to prepare, if that confirms the claim.
func (mysql) verify(ctx context.Context, p *singleSession) error {
	if p.tx.store.suspendsAutocommit {
		return nil
	}
	return p.checkClaim(ctx, p.tx.tagVisible)
}

func (mysql) confirmsClaim(s *Store) bool { return s.suspendsAutocommit }

// prepare confirms the claim, and returns errUndone if that has been rolled back. It sends the transaction's last statement.
func (mysql) prepare(ctx context.Context, p *singleSession) error {
	tx := p.tx
	if !tx.store.suspendsAutocommit || sqldb.HasOpenRows(tx.Tx) {
		// No statement can pass rows that the handler has left open, and only the commit closes them. See afterCommit.
		return nil
	}
	found, err := sqldb.RowsAffected(tx.confirmation().ExecTx(ctx, tx.Tx, append(tx.taggedRow(), tx.tag)...))
	if err == nil && found == 0 {
		return errUndone
	}
	tx.mysql.isConfirmed.Store(err == nil)
	return err
}

func (tx *Tx) confirmation() *sqldb.Statement {
	if tx.mysql.witness.Load() != nil {
		return &tx.store.tags.dropWitness
	}
	return &tx.store.tags.raise
}

// afterCommit confirms the claim if prepare could not. If the claim is missing, it is too late to discard the
// handler's later writes, but the message is not acked as done. If the server does not tell, the commit stands.
func (mysql) afterCommit(ctx context.Context, tx *Tx) error {
	if !tx.store.suspendsAutocommit || tx.mysql.isConfirmed.Load() {
		return nil
	}
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	result, err := tx.store.db.ExecContext(ctx, tx.confirmation().Text, append(tx.taggedRow(), tx.tag)...)
	if found, err := sqldb.RowsAffected(result, err); err == nil && found == 0 {
		return errRollbackStatement
	}
	return nil
}

// afterFailedCommit returns errRestLost if the handler had committed the claim before, and nothing else is durable yet. It
// returns nil if the server does not tell.
func (mysql) afterFailedCommit(ctx context.Context, tx *Tx, cause error) error {
	if !tx.mysql.isConfirmed.Load() {
		return nil
	}
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	if isEarly, _ := tx.tagVisible(ctx, tx.store.db); isEarly {
		return fmt.Errorf("%w: %w", errRestLost, cause)
	}
	return nil
}

// abort needs no probe: the tag shows whether this transaction has committed the claim, even after a deadlock or a timeout.
func (mysql) abort(ctx context.Context, p *singleSession, cause error) (committed bool, err error) {
	p.noteLockLimit(ctx, cause)
	rollbackErr := p.awaitRollback()
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	committed, err = p.tx.tagVisible(ctx, p.tx.store.db)
	return committed, errors.Join(rollbackErr, err)
}

// noteLockLimit is called before the rollback of work that has failed with cause. It finds out whether MySQL's limit has
// ended a statement, even if the handler has hidden that behind an error of its own, or marked it as permanent. The user
// has not asked for the limit, so it must not cost an attempt.
func (p *singleSession) noteLockLimit(ctx context.Context, cause error) {
	w := &p.tx.locks
	isLongEnough := w.limit > 0 && time.Since(p.tx.mysql.began) >= w.limit
	if isLongEnough && ctx.Err() == nil && p.hasMetLockLimit(ctx, cause) {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.hasYielded = true
	}
}

func (p *singleSession) hasMetLockLimit(ctx context.Context, cause error) bool {
	ctx, cancel := context.WithTimeout(ctx, statementGrace)
	defer cancel()
	switch {
	case sqldb.Locked(cause):
		return true
	case sqldb.Answered(cause):
		return false // The handler has passed another error of the database on.
	default:
		err := p.untilDone(ctx, func() error { return sqldb.CheckLastStatement(ctx, p.tx.Tx) })
		return errors.Is(err, sqldb.ErrLocked)
	}
}

func (mysql) isOverLimit(ctx context.Context, s *Store, err error) bool {
	return s.isOverQuota(ctx, err) || s.cannotPrepare(ctx, err)
}

// isOverQuota reports whether err says that the store's own account has used up a quota. A handler can also get that error
// from another database, where it concerns only some messages.
func (s *Store) isOverQuota(ctx context.Context, err error) bool {
	if !sqldb.OverQuota(err) || HasRetryMark(err) {
		return false
	}
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	var account string // as user@host
	if s.db.QueryRowContext(ctx, "SELECT CURRENT_USER()").Scan(&account) != nil {
		return true
	}
	return sqldb.OverQuotaOf(err, account[:max(0, strings.LastIndexByte(account, '@'))])
}

// cannotPrepare reports whether err says that a server can prepare no more statements, and the store's server still
// cannot after the rollback. The rollback has closed the statements of a handler that has used up the limit by itself.
func (s *Store) cannotPrepare(ctx context.Context, err error) bool {
	if !sqldb.TooManyStatements(err) || HasRetryMark(err) {
		return false
	}
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	probe, err := s.db.PrepareContext(ctx, "DO 0")
	if err == nil {
		_ = probe.Close()
	}
	return sqldb.TooManyStatements(err)
}

// restore closes the connection after an error, because turning autocommit on would commit what is still open.
func (mysql) restore(p *singleSession, endErr error) {
	store := p.tx.store
	if !store.suspendsAutocommit {
		return
	}
	hasEnded := endErr == nil && p.tx.Tx != nil
	if !hasEnded || p.conn.Exec(p.ctx, store.server.resume(p.tx.waitLimits())) != nil {
		p.conn.Discard()
	}
}

func (mysql) afterSeal(ctx context.Context, s *sealedSession) error {
	return s.set(ctx, s.tx.store.server.restoredWaits(s.tx.waitLimits()))
}

// isDirty allows for a rollback that undoes no USE or SET. A handler cannot reset them once its transaction has ended.
func (m mysql) isDirty(l *lifetime, endErr error) bool {
	isCancelled := !l.committing && l.tx.joined.IsAbandoned()
	return m.standard.isDirty(l, endErr) || isCancelled || errors.Is(endErr, sql.ErrTxDone)
}

func (mysql) isMarked(tx *Tx) bool { return tx.mysql.sessionID.Load() != 0 }

var dirtyRead = &sql.TxOptions{Isolation: sql.LevelReadUncommitted}

func (mysql) isOpenOnServer(ctx context.Context, tx *Tx) (open bool, err error) {
	err = tx.store.intervene(ctx, dirtyRead, func(ctx context.Context, other *sql.Tx) (err error) {
		open, err = tx.locksItsClaim(ctx, other)
		return err
	})
	return open, err
}

// locksItsClaim reports whether tx still locks its claim. It asks through other, a transaction at read uncommitted.
func (tx *Tx) locksItsClaim(ctx context.Context, other *sql.Tx) (bool, error) {
	tagged, err := tx.tagVisible(ctx, other)
	if err == nil && !tagged {
		// The tag may be raised, even by a statement that got no response.
		tagged, err = tx.hasTag(ctx, other, tx.tag+tagCount)
	}
	if !tagged {
		return false, err
	}
	var one int
	query := tx.store.db.Bind("SELECT 1 FROM {processed_messages}" + whereKey + " FOR UPDATE SKIP LOCKED")
	err = other.QueryRowContext(ctx, query, tx.taggedRow()...).Scan(&one)
	if errors.Is(err, sql.ErrNoRows) {
		return true, nil
	}
	return false, err
}

func (mysql) awaitsCommit(ctx context.Context, tx *Tx) (isIdle bool, err error) {
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	db, finalTag := tx.store.db, tx.tag
	if tx.mysql.isConfirmed.Load() {
		finalTag += tagCount
	}
	// A lock on a committed claim is a duplicate's, and after a failover the session's id belongs to another client.
	query := db.Bind("SELECT (" + countTagged + ") = 0 AND" +
		" EXISTS (SELECT 1 FROM information_schema.processlist WHERE id = ? AND command = 'Sleep')")
	err = db.QueryRowContext(ctx, query, append(tx.taggedRow(), finalTag, tx.mysql.sessionID.Load())...).Scan(&isIdle)
	return isIdle, err
}

func (m mysql) mayKillInCommit(ctx context.Context, tx *Tx) (bool, error) {
	return m.awaitsCommit(ctx, tx)
}

func (mysql) kill(ctx context.Context, tx *Tx) error {
	return tx.store.intervene(ctx, dirtyRead, func(ctx context.Context, other *sql.Tx) error {
		open, err := tx.locksItsClaim(ctx, other)
		if open {
			// Send the id as an expression: a proxy would take a plain number for the id of one of its own clients.
			_, err = other.ExecContext(ctx, "KILL CONNECTION (0 + "+strconv.FormatInt(tx.mysql.sessionID.Load(), 10)+")")
		}
		return err
	})
}
