package core

import (
	"context"
	"database/sql/driver"
	"errors"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// sealedSession is the transaction of a group. It reserves a connection, because the seal changes the connection's
// state, and that must be undone before the pool hands it to anyone else.
type sealedSession struct {
	tx   *Tx
	seal seal
	conn *sqldb.Conn

	// life is the context of the transaction. It does not end with the group's: database/sql would then roll back in
	// the background, and there would be no telling when the connection is ready to be reset.
	life   context.Context //nolint:containedctx // See above.
	cancel context.CancelFunc

	unwatch func() bool   // stops the rollback at the end of the group's context
	ended   chan struct{} // closed after a rollback
	endErr  error         // of that rollback
}

func (s *sealedSession) begin(ctx context.Context) error {
	s.life, s.cancel = context.WithCancel(context.WithoutCancel(ctx))
	s.ended = make(chan struct{})
	stop := context.AfterFunc(ctx, s.cancel)
	err := s.tx.store.awaitConnection(s.cancel, s.connect)
	stop()
	if err != nil {
		if s.conn != nil {
			_ = s.release()
		}
		s.cancel()
		return err
	}
	s.unwatch = context.AfterFunc(ctx, s.end) // It frees locks and connection even if a handler hangs.
	return nil
}

// connect begins the sealed transaction. Like database/sql, it skips pooled connections that turn out to be dead.
func (s *sealedSession) connect() (err error) {
	const attempts = 3
	for attempt := 1; ; attempt++ {
		s.conn, err = sqldb.Reserve(s.life, s.tx.store.db.DB)
		if err != nil {
			return err
		}
		err = s.seal.begin(s.life, s.conn)
		if !errors.Is(err, driver.ErrBadConn) || attempt == attempts {
			return err
		}
		_ = s.release()
	}
}

func (s *sealedSession) verify(ctx context.Context) error { return s.seal.verify(ctx, s.conn) }

func (s *sealedSession) prepare(ctx context.Context) error { return s.seal.lift(ctx) }

func (s *sealedSession) commit(ctx context.Context) error {
	if !s.unwatch() {
		return ctx.Err()
	}
	stop := context.AfterFunc(ctx, s.cancel)
	return s.tx.store.awaitCommit(func() error {
		defer stop()
		if err := s.seal.commit(s.life, s.conn); err != nil {
			s.end()
			return err
		}
		s.conn.Release()
		return nil
	}, s.cancel)
}

// rollback waits only for a while: a hung handler may be blocking the connection with a statement.
func (s *sealedSession) rollback() { _ = s.awaitEnd() }

var errRollbackTimeout = errors.New("the rollback did not finish in time")

func (s *sealedSession) awaitEnd() error {
	if s.unwatch() {
		go s.end()
	}
	select {
	case <-s.ended:
		return s.endErr
	case <-time.After(cleanupTimeout):
		return errRollbackTimeout
	}
}

func (s *sealedSession) abort(ctx context.Context, _ error) (committed bool, err error) {
	endErr := s.awaitEnd()
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	committed, err = s.seal.bypassed(ctx)
	if committed {
		s.tx.noteEarlyCommit()
	}
	return committed, errors.Join(endErr, err)
}

// end rolls back. Unwatch decides who calls it, so it runs once.
func (s *sealedSession) end() {
	timer := time.AfterFunc(cleanupTimeout, s.cancel)
	s.endErr = s.release()
	timer.Stop()
	s.cancel()
	close(s.ended)
}

// release rolls back and returns the connection to the pool as it was, or closes it.
func (s *sealedSession) release() error {
	if s.tx.Tx != nil {
		// This also locks out a handler that is still running. The seal may refuse the statement itself.
		_ = s.tx.Rollback()
	}
	ctx, cancel := cleanupContext(s.life)
	defer cancel()
	if err := s.seal.reset(ctx, s.conn); err != nil {
		s.conn.Discard()
		return err
	}
	s.conn.Release()
	return nil
}
