package core

import (
	"context"
	"database/sql/driver"
	"errors"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// sealedSession is the transaction of a group. It reserves a connection, because the seal changes the connection's
// state, and that must be undone before the pool hands it to anyone else.
type sealedSession struct {
	lifetime
	seal seal
	conn *sqldb.Conn
}

func (s *sealedSession) begin(ctx context.Context) error {
	err := s.start(ctx, s.connect, s.release)
	if err != nil && s.conn != nil {
		_ = s.release()
	}
	return err
}

// connect begins the sealed transaction. Like database/sql, it skips pooled connections that turn out to be dead.
func (s *sealedSession) connect() (err error) {
	const attempts = 3
	for attempt := 1; ; attempt++ {
		s.conn, err = sqldb.Reserve(s.ctx, s.tx.store.db.DB)
		if err != nil {
			return err
		}
		err = s.seal.begin(s.ctx, s.conn)
		if !errors.Is(err, driver.ErrBadConn) || attempt == attempts {
			return err
		}
		_ = s.release()
	}
}

func (s *sealedSession) verify(ctx context.Context) error { return s.seal.verify(ctx, s.conn) }

func (s *sealedSession) prepare(ctx context.Context) error { return s.seal.lift(ctx) }

func (s *sealedSession) commit(ctx context.Context) error {
	return s.runCommit(ctx, func() error {
		if err := s.seal.commit(s.ctx, s.conn); err != nil {
			_ = s.release()
			return err
		}
		s.conn.Release()
		return nil
	})
}

func (s *sealedSession) abort(ctx context.Context, _ error) (committed bool, err error) {
	endErr := s.awaitRollback()
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	committed, err = s.seal.bypassed(ctx)
	if committed {
		s.tx.noteEarlyCommit()
	}
	return committed, errors.Join(endErr, err)
}

// release rolls back and returns the connection to the pool as it was, or closes it.
func (s *sealedSession) release() error {
	if s.tx.Tx != nil {
		// This also locks out a handler that is still running. The seal may refuse the statement itself.
		_ = s.tx.Rollback()
	}
	ctx, cancel := cleanupContext(s.ctx)
	defer cancel()
	if err := s.seal.reset(ctx, s.conn); err != nil {
		s.conn.Discard()
		return err
	}
	s.conn.Release()
	return nil
}
