package joindb

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
)

// maxUnreleased bounds the savepoints that stay unreleased until their transaction commits, since each keeps a lock on
// PostgreSQL.
//
// A handler can notice an unreleased savepoint there. A later pg_export_snapshot() can fail, and a row's xmin can differ
// from pg_current_xact_id(). After a failed statement, the rows that were locked before the savepoint stay locked, so an
// update of one through the pool hangs.
const maxUnreleased = 16

// savepoint is a repository's own transaction within that of a [Call]. It has the turn until it ends.
//
// A savepoint costs the connection if it ends only by the cancellation of its context, or if it belongs to RunInTx and
// gets a serialization failure. If it is cancelled while rows with sql.RawBytes are open, a bypass fails the attempt until
// those rows are closed.
type savepoint struct {
	call     *Call
	name     string
	freeName func()
	ctx      context.Context //nolint:containedctx // When it ends, database/sql rolls back in a goroutine of its own.
	ended    chan struct{}

	needsRelease bool // One of its statements requires a RELEASE SAVEPOINT. See [savepoint.send].

	writes     writeWatch             // A failed statement counts too, because it is also a reason to roll back.
	hasFailed  atomic.Bool            // One of its statements has failed.
	isReadOnly bool                   // It was begun with that option, which the database does not get.
	output     atomic.Pointer[output] // See [StoreOutputs].
	mark       Mark

	bypassState // guarded by the mutex of call
}

// newSavepoint begins a savepoint. The caller must have the turn, which the savepoint takes over.
func newSavepoint(ctx context.Context, call *Call, isReadOnly bool) (*savepoint, error) {
	s := &savepoint{call: call, ctx: ctx, ended: make(chan struct{}), isReadOnly: isReadOnly, mark: call.newMark()}
	s.name, s.freeName = call.nameSavepoint()
	s.watchBypasses()
	if err := s.begin(); err != nil {
		s.end()
		return nil, err
	}
	return s, nil
}

// nameSavepoint returns a name that no open savepoint of the session has. A handler's transaction numbers its
// savepoints, because unreleased ones stay open until it commits. A transaction of WithTx may itself be a savepoint, so
// it reserves a name that is unique in the process.
func (c *Call) nameSavepoint() (name string, free func()) {
	if c.owner != nil {
		return fmt.Sprint("joined_step_", min(c.state.committed.Load(), maxUnreleased)), func() {}
	}
	reserved := txscope.NewSavepointName()
	return reserved.String(), reserved.Free
}

// send runs a statement of the repository, and notes whether the savepoint must be released because of it.
//
// RELEASE SAVEPOINT finds out whether a failed statement has failed the transaction. It also ends the repository's own
// savepoints, and PostgreSQL's SET TRANSACTION READ ONLY. So only plain reads and writes that succeed can do without it.
func (s *savepoint) send(query string, send sendFunc) error {
	err := s.run(query, send)
	s.needsRelease = s.needsRelease || err != nil || !isPlain(query)
	if s.writes.note(query); err != nil {
		s.writes.isSeen.Store(true)
		s.hasFailed.Store(true)
	}
	return s.call.noteError(err)
}

// isPlain reports whether query is certainly one read or write that changes no setting.
func isPlain(query string) bool {
	word, _ := nextWord(query)
	readsOrWrites := word == "SELECT" || word == "WITH" || slices.Contains(writingWords, word)
	isOneStatement := !strings.Contains(strings.TrimRight(query, "; \t\r\n"), ";")
	return readsOrWrites && isOneStatement && !strings.Contains(strings.ToLower(query), "set_config")
}

func (s *savepoint) run(query string, send sendFunc) error {
	s.call.setIdleSince(time.Time{})
	defer func() { s.call.setIdleSince(time.Now()) }()
	return s.call.runStatement(query, send)
}

type beginKey struct{}

// BeginsStep reports whether query is the SAVEPOINT of a step, whose response a driver need not wait for. If the driver
// later finds that it has failed, the transaction must not commit.
func BeginsStep(ctx context.Context, query string) bool {
	statement, ok := ctx.Value(beginKey{}).(string)
	return ok && statement == query
}

func (s *savepoint) begin() error {
	statement := "SAVEPOINT " + s.name
	return s.run(statement, func(tx *sql.Tx) error {
		_, err := tx.ExecContext(context.WithValue(s.call.state.ctx, beginKey{}, statement), statement)
		return err
	})
}

func (s *savepoint) exec(command string) error {
	statement := command + " " + s.name
	return s.run(statement, func(*sql.Tx) error { return s.call.exec(statement) })
}

func (s *savepoint) end() {
	s.freeName()
	close(s.ended)
	s.call.giveTurn()
}

// Commit keeps the savepoint's writes. If that fails, as on PostgreSQL after a failed statement, they are undone.
func (s *savepoint) Commit() error {
	if !s.mayStayOpen() {
		if err := s.exec("RELEASE SAVEPOINT"); err != nil {
			return errors.Join(err, s.Rollback())
		}
	}
	s.end()
	return nil
}

// mayStayOpen reports whether s can stay open until the message's commit, which saves a round trip. It is then never
// released, because that would also release the savepoints that other code has begun since.
func (s *savepoint) mayStayOpen() bool {
	c := s.call
	if c.owner == nil || s.needsRelease || s.wasBypassed() {
		return false
	}
	isDoomed := c.ended() || c.failed() != nil || c.state.ctx.Err() != nil
	return !isDoomed && c.state.committed.Add(1) <= maxUnreleased
}

// Rollback undoes the savepoint's writes, or else the whole transaction.
func (s *savepoint) Rollback() error {
	defer s.end()
	if s.ctx.Err() != nil {
		// Package database/sql now refuses the repository's statements, including those that would clean up the session.
		s.call.cutShort()
	}
	if err := s.beginRollback(); err != nil {
		return s.call.fail(err)
	}
	if s.writes.isLikely() {
		s.mark.Undo(s.ctx)
	} else {
		// The rollback of a read is no failure, so the AfterCommit functions stay, and the outputs were meant to.
		s.reportDiscardedOutput()
	}
	err := s.exec("ROLLBACK TO SAVEPOINT")
	if err == nil {
		err = s.exec("RELEASE SAVEPOINT")
	}
	isAllUndone := errors.Is(err, sql.ErrTxDone) || s.call.failed() != nil || s.call.state.ctx.Err() != nil
	if err == nil || isAllUndone {
		return nil
	}
	return s.call.fail(s.call.errorf("roll back to a savepoint: %w", err))
}
