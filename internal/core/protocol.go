package core

import (
	"context"
	"database/sql"
	"fmt"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// protocol is what one kind of database needs in a transaction. Its methods stand in the order of a transaction's life,
// and each of the files protocol_*.go tells its database's in that order. The code that calls them names no database.
//
// A method that takes a [singleSession] serves only single messages. A group has a [seal] instead.
type protocol interface {
	// When the store opens:

	features() features
	// hideHandler rewrites a query's condition on the handler's name, if the planner would misjudge it.
	hideHandler(query string) string
	// awaitReplica returns two pieces of SQL: the condition that commits wait for a replica, and the table expression from
	// which a transaction group reads recorded keys. See recorded.go.
	awaitReplica(s *Store) (condition, source string)
	// lockingRead returns the end of a query that must read what is committed now.
	lockingRead(isolation sql.IsolationLevel) string
	// buildQueries sets the store's statements for claims. The timestamp of a single claim has a side effect: it marks the
	// transaction, so that the store can find its session.
	buildQueries(s *Store)

	// strongestSeal finds the strongest seal that the database and the options allow.
	strongestSeal(ctx context.Context, s *Store) (*sealKind, error)

	// probe finds out whether the server takes the statements that begin and restore send.
	probe(ctx context.Context, s *Store) error

	// From BEGIN to the work:

	// canLimitWaits reports whether the transaction of a claim with a [LockWait] may get a limit: see locklimit.go.
	canLimitWaits(tx *Tx) bool

	// plan chooses the transaction's tag, and whatever else its first statements need.
	plan(ctx context.Context, tx *Tx)

	// begin sets p.tx.Tx.
	begin(p *singleSession) error

	// beforeSeal precedes the begin of a group's seal.
	beforeSeal(ctx context.Context, s *sealedSession) error

	// appendMark appends the arguments of a claim's timestamp.
	appendMark(tx *Tx, args []any) []any

	// noteMark takes the result of a statement that has marked the transaction.
	noteMark(tx *Tx, result sql.Result)

	// renew gives the transaction's claim, which is recorded, the current time, and marks the transaction.
	renew(ctx context.Context, tx *Tx) error

	// insertAll inserts the keys of a group, and marks the transaction.
	insertAll(ctx context.Context, tx *Tx, handler string, rows []sqldb.Row) (sql.Result, error)

	// limitGroupWaits applies groupLockTimeout to a group whose claim is not insertAll.
	limitGroupWaits(ctx context.Context, tx *Tx) error

	// locksWholeDatabase reports whether a claim waits for all other writers, whatever their keys.
	locksWholeDatabase() bool

	// afterClaim precedes the work.
	afterClaim(ctx context.Context, tx *Tx) error

	// From the work to the return of the connection:

	// alwaysLimitsWaits reports whether a transaction has a lock timeout even if the store and the handler set none.
	alwaysLimitsWaits() bool

	// verify follows the handler, and notices a ROLLBACK statement, which has discarded the claim and the earlier writes.
	verify(ctx context.Context, p *singleSession) error

	// mayBeRoleChange reports whether a handler's role may have caused err, the error of one of the store's statements.
	mayBeRoleChange(err error) bool

	// confirmsClaim reports whether prepare fails if an ignored error has ended the transaction.
	confirmsClaim(s *Store) bool
	// prepare is the last step before the commit.
	prepare(ctx context.Context, p *singleSession) error

	// afterCommit returns an error if a single message's commit has succeeded without its claim.
	afterCommit(ctx context.Context, tx *Tx) error

	// afterFailedCommit follows [Store.recheck]. It returns an error if the recorded key is no proof of the whole effect.
	afterFailedCommit(ctx context.Context, tx *Tx, cause error) error

	// abort is [session.abort].
	abort(ctx context.Context, p *singleSession, cause error) (committed bool, err error)

	// mayDelayRollback reports whether a rollback may wait a moment for a driver that is busy.
	mayDelayRollback() bool

	// isOverLimit reports whether the work has failed with err only because the store has met a limit of the server.
	isOverLimit(ctx context.Context, s *Store, err error) bool

	// hasLostWorker reports whether err may stem from a coordinator's connection to one of its workers.
	hasLostWorker(err error) bool
	// restore undoes begin, after the commit or rollback that has returned endErr.
	restore(p *singleSession, endErr error)

	// afterSeal undoes beforeSeal.
	afterSeal(ctx context.Context, s *sealedSession) error

	// isDirty reports whether a handler may have left a setting in the session, whose transaction has ended with endErr.
	isDirty(l *lifetime, endErr error) bool

	// After a transaction was abandoned or lost (see serversession.go):

	// freeStuck releases the locks of a transaction whose rollback is stuck, if ending its session cannot do that.
	freeStuck(l *lifetime)

	// isMarked reports whether the store could find the session. Only then may the following methods be called.
	isMarked(tx *Tx) bool

	// isOpenOnServer reports whether the server that new statements reach has the transaction.
	isOpenOnServer(ctx context.Context, tx *Tx) (bool, error)

	// awaitsCommit reports whether the session is idle, and has not committed. A commit that is slow, or waits for a
	// replica, keeps its session busy.
	awaitsCommit(ctx context.Context, tx *Tx) (bool, error)

	// mayKillInCommit reports whether kill is safe after a COMMIT: it must not make the server commit without its replica.
	mayKillInCommit(ctx context.Context, tx *Tx) (bool, error)

	// kill ends the session, if it still has the transaction.
	kill(ctx context.Context, tx *Tx) error
}

// features is what the store may use, or must allow for, on one kind of database.
type features struct {
	combinesClaims  bool   // One statement may write to several tables and read others: see combined.go.
	chainObstacle   string // It says why the database cannot chain transactions, whatever the driver: see chain.go.
	preparesAll     bool   // The driver keeps no prepared statements, so the store prepares each that a message needs.
	isEmbedded      bool   // Connections are cheap and never go silent, because the database runs in the process.
	isDistributed   bool   // The store's tables may be on different nodes.
	mayBeOnPgxpool  bool   // The sql.DB may be built on a pgxpool, which the store cannot see.
	watchesServerID bool   // The store notices a restart or a failover: see replacement.go.
}

func protocolOf(db *sqldb.Database) protocol {
	switch {
	case sqldb.IsCitus(db):
		return citus{}
	case db.Dialect == sqldb.PostgreSQL:
		return postgres{}
	case db.Dialect == sqldb.MySQL:
		return mysql{}
	}
	return sqlite{}
}

// Check refuses what a kind of database cannot do.
func (c Config) Check(d sqldb.Dialect) error {
	switch {
	case d == sqldb.SQLite && strings.Contains(c.Prefix, "."):
		// The claim would be in another file than the effect, and one of them can be lost.
		return fmt.Errorf("deduplicator.Prefix: SQLite has no schemas, got %q; leave out the dot and what is before it", c.Prefix)
	case d != sqldb.PostgreSQL && c.Partitions:
		return fmt.Errorf("deduplicator.Partitions: the database must be PostgreSQL, got %s; leave the option out, and Retention deletes old keys", d)
	}
	return nil
}

// standard has the steps of a database that needs nothing special. It marks no transaction.
type standard struct{}

func (standard) hideHandler(query string) string                     { return query }
func (standard) lockingRead(sql.IsolationLevel) string               { return "" }
func (standard) probe(context.Context, *Store) error                 { return nil }
func (standard) canLimitWaits(*Tx) bool                              { return true }
func (standard) plan(context.Context, *Tx)                           {}
func (standard) beforeSeal(context.Context, *sealedSession) error    { return nil }
func (standard) appendMark(_ *Tx, args []any) []any                  { return args }
func (standard) noteMark(*Tx, sql.Result)                            {}
func (standard) limitGroupWaits(context.Context, *Tx) error          { return nil }
func (standard) locksWholeDatabase() bool                            { return false }
func (standard) afterClaim(context.Context, *Tx) error               { return nil }
func (standard) alwaysLimitsWaits() bool                             { return false }
func (standard) mayBeRoleChange(error) bool                          { return false }
func (standard) confirmsClaim(*Store) bool                           { return false }
func (standard) prepare(context.Context, *singleSession) error       { return nil }
func (standard) afterCommit(context.Context, *Tx) error              { return nil }
func (standard) afterFailedCommit(context.Context, *Tx, error) error { return nil }
func (standard) mayDelayRollback() bool                              { return true }
func (standard) isOverLimit(context.Context, *Store, error) bool     { return false }
func (standard) hasLostWorker(error) bool                            { return false }
func (standard) restore(*singleSession, error)                       {}
func (standard) afterSeal(context.Context, *sealedSession) error     { return nil }
func (standard) isDirty(l *lifetime, _ error) bool                   { return l.tx.joined.IsCutShort() }
func (standard) freeStuck(*lifetime)                                 {}
func (standard) isMarked(*Tx) bool                                   { return false }
func (standard) isOpenOnServer(context.Context, *Tx) (bool, error)   { return false, nil }
func (standard) awaitsCommit(context.Context, *Tx) (bool, error)     { return false, nil }
func (standard) mayKillInCommit(context.Context, *Tx) (bool, error)  { return true, nil }
func (standard) kill(context.Context, *Tx) error                     { return nil }

func (standard) awaitReplica(s *Store) (condition, source string) {
	return s.server.semiSync(), "{processed_messages}"
}

func (standard) begin(p *singleSession) error { return p.beginTx(p.tx.store.server.TxOptions) }

func (standard) renew(ctx context.Context, tx *Tx) error {
	result, err := tx.store.claims.renew.ExecTx(ctx, tx.Tx, tx.marking(tx.claim.args()...)...)
	if err == nil {
		tx.store.protocol.noteMark(tx, result)
	}
	return err
}
