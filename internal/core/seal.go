package core

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// A seal keeps the handlers of a group from ending its transaction. The claims of all messages are written first, so
// an early commit would lose the messages that have not run yet, and after an early rollback their writes would be
// committed without claims. docs/reference/guarantees.md compares the seals. A seal serves one transaction.
//
// A seal costs each group two round trips on PostgreSQL, and behind a pooler one more for each message with lib/pq or a
// wrapped driver. It costs four on MySQL and MariaDB, six on Group Replication, and none on SQLite.
type seal interface {
	// begin starts the sealed transaction.
	begin(ctx context.Context, conn *sqldb.Conn) error

	// verify runs after each handler, for seals that cannot prevent writes after a rollback.
	verify(ctx context.Context, conn *sqldb.Conn) error

	// lift allows the commit. It fails if the transaction is no longer the one that has the claims.
	lift(ctx context.Context) error

	// commit leaves the connection as it was before begin, or closes it, unless the commit fails.
	commit(ctx context.Context, conn *sqldb.Conn) error

	// reset leaves the connection as it was before begin, from any state in which the sql.Tx has ended.
	reset(ctx context.Context, conn *sqldb.Conn) error

	// bypassed reports, after reset, whether a handler has committed the claims all the same.
	bypassed(ctx context.Context) (bool, error)
}

// ErrRolledBack narrows an [ErrTxEnded]: the transaction was rolled back during the last call of a handler. What that
// call wrote afterwards may be durable. Nothing else is, not even the claims.
var ErrRolledBack = errors.New("it was rolled back by a statement or after an ignored error, " +
	"and later writes of the handler may be durable")

var (
	errRollbackStatement = fmt.Errorf("%w: %w", ErrTxEnded, ErrRolledBack)
	errGroupRolledBack   = fmt.Errorf("%w: a statement or an ignored error rolled back a part of the group", ErrTxEnded)
)

// sealName names the cursor, savepoint or table of a seal, so it shows in the errors that a seal causes.
const sealName = "deduplicator_seal"

// afterCommit closes the connection if restoring its settings after a group's commit has failed. It returns nil,
// because the group has succeeded either way.
func afterCommit(conn *sqldb.Conn, restoreErr error) error {
	if restoreErr != nil {
		conn.Discard()
	}
	return nil
}

// execAll runs statements until one fails.
func (tx *Tx) execAll(ctx context.Context, statements ...string) error {
	return sqldb.ExecAll(ctx, tx.Tx, statements...)
}

// sealKind is one way to seal a group.
type sealKind struct {
	description string // for held doctor
	create      func(*Tx) seal
}

var (
	sealByCursor       = &sealKind{"cursor, in a read-only session", newCursorSeal(true)}
	sealByPooledCursor = &sealKind{"cursor, as behind a pooler", newCursorSeal(false)}
	sealByForeignKey   = &sealKind{"deferred foreign key", func(tx *Tx) seal { return &foreignKeySeal{tx: tx} }}
	sealByXA           = &sealKind{"XA transaction", newXASeal}
	sealWithNoXA       = &sealKind{"savepoint, because of deduplicator.NoXA", newSavepointSeal}
	sealOnGalera       = &sealKind{"savepoint, because Galera has no XA", newSavepointSeal}
	sealWhileXARefused = &sealKind{"savepoint, because XA is refused", newSavepointSeal}
)

func newCursorSeal(readOnlySession bool) func(*Tx) seal {
	return func(tx *Tx) seal { return &cursorSeal{tx: tx, readOnlySession: readOnlySession} }
}

// xaProbeInterval is how long the store waits before it tries XA again after the database has refused it.
const xaProbeInterval = time.Minute

// sealChoice is the seal that a store's groups get. It changes only from sealWhileXARefused to sealByXA.
type sealChoice struct {
	kind      atomic.Pointer[sealKind]
	nextProbe atomic.Pointer[time.Time] // When to try XA again. Nil until a group's probe has been refused.
}

func (s *Store) chooseSeal(ctx context.Context) error {
	kind, err := s.protocol.strongestSeal(ctx, s)
	s.groups.seal.kind.Store(kind)
	return err
}

// sealForGroup returns the seal for a group that is about to begin. Proxies refuse XA with codes of their own, so a
// refusal cannot be told from a transient error. The first group therefore probes again, and then one every minute.
func (s *Store) sealForGroup(ctx context.Context) (*sealKind, error) {
	choice := &s.groups.seal
	kind, nextProbe := choice.kind.Load(), choice.nextProbe.Load()
	if kind != sealWhileXARefused || nextProbe != nil && time.Now().Before(*nextProbe) {
		return kind, nil
	}
	err := s.probeXA(ctx)
	if err == nil {
		choice.kind.Store(sealByXA)
		return sealByXA, nil
	}
	if !sqldb.Answered(err) {
		return nil, s.unavailable(ctx, err)
	}
	isFirstRefusal := choice.nextProbe.Swap(new(time.Now().Add(xaProbeInterval))) == nil
	if isFirstRefusal {
		s.Warn("the database has refused an XA transaction. Until it accepts one, groups notice a handler's commit but " +
			"cannot prevent it (docs/plugin/throughput.md); if it has no XA, pass deduplicator.NoXA. The error is: " + err.Error())
	}
	return kind, nil
}

// describeSeal returns the seal of a handler's groups, or "" if it has run none.
func (s *Store) describeSeal(handler string) string {
	if !s.groups.used.has(handler) {
		return ""
	}
	return s.groups.seal.kind.Load().description
}

const (
	// maxRefusedGroups is how many groups in a row must fail by a refused statement before each of their handler's
	// messages gets its own transaction. A rare message with such a statement costs only its own group.
	maxRefusedGroups = 3

	// refusedGroupsPause is how long a handler runs without groups after maxRefusedGroups refusals.
	refusedGroupsPause = time.Minute
)

// refusedGroups finds handlers whose statements work only outside an XA transaction, such as those on temporary
// tables. Each of their messages would otherwise run twice: in a group, and then alone.
type refusedGroups struct {
	mu      sync.Mutex
	streaks map[string]refusalStreak // by handler
}

type refusalStreak struct {
	groups int
	last   time.Time
}

// mustRunAlone reports whether handler gets no group at the moment.
func (r *refusedGroups) mustRunAlone(handler string, now time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	streak := r.streaks[handler]
	return streak.groups >= maxRefusedGroups && now.Sub(streak.last) < refusedGroupsPause
}

// record updates the handler's streak of refusals after a group. Only a success ends a streak, so after a pause a
// single refusal starts the next pause.
func (r *refusedGroups) record(handler string, err error, now time.Time) {
	isRefused := sqldb.RefusedInXA(err)
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case err == nil:
		delete(r.streaks, handler)
	case isRefused:
		r.streaks[handler] = refusalStreak{groups: r.streaks[handler].groups + 1, last: now}
	}
}

// noteGroupResult records how a group has ended, and warns if its handler now runs alone.
func (s *Store) noteGroupResult(handler string, err error) {
	now := time.Now()
	s.groups.refused.record(handler, err, now)
	if err != nil && s.groups.refused.mustRunAlone(handler, now) {
		s.Warn(fmt.Sprintf("the database refuses statements of handler %s in the XA transaction of a group, so its "+
			"messages run one at a time. For temporary tables on MySQL, add xa_detach_on_prepare=OFF to the DSN; "+
			"remove DDL and commits, or leave out Groups", text.Quote(handler)))
	}
}
