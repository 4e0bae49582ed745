package core

import (
	"context"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// A statement on a lost machine gets no response until its attempt times out. By then another server may have taken
// over, so a database that responds does not prove that the handler has hung. The store therefore remembers which
// PostgreSQL server it has seen last. The server's start time cannot simply be compared with the attempt's, because a
// promoted standby has started long before.
//
// The store looks at Open, after each timeout, and in the periodic statement of [Store.HasHeld]. It may thus notice a
// replacement late. That can give a message that really hangs one more attempt.

// sighting is the server that the store has seen last.
type sighting struct {
	id    int64     // See [sqldb.ServerID].
	since time.Time // When the store first saw this id.
}

// identifyServer records the first sighting. A store without one, as on other databases, notices no replacement.
//
// If the role may not ask for the server's id, no statement of the store does, because PostgreSQL would refuse all of
// it. The id is then 0, with which no look-up is trusted, and each duplicate is found by its claim.
func (s *Store) identifyServer(ctx context.Context) error {
	s.server.id = sqldb.ServerID(s.db)
	if !s.protocol.features().watchesServerID {
		return nil
	}
	switch _, err := s.askServerID(ctx); {
	case sqldb.CannotCall(err):
		s.server.id = "0"
	case err != nil:
		return sqldb.Unusable(err)
	}
	return nil
}

func (s *Store) askServerID(ctx context.Context) (id int64, err error) {
	err = s.db.QueryRowContext(ctx, "SELECT "+s.server.id).Scan(&id)
	s.noteServer(id)
	return id, err
}

// noteServer ignores the id 0, which identifies no server.
func (s *Store) noteServer(id int64) {
	if last := s.lastServer.Load(); id != 0 && (last == nil || last.id != id) {
		s.lastServer.CompareAndSwap(last, &sighting{id: id, since: time.Now()})
	}
}

// IsDownOrReplaced is [Store.IsDown], but also reports true if the store has first seen the present server after the
// given time. A restarted server counts as another one.
func (s *Store) IsDownOrReplaced(ctx context.Context, since time.Time) bool {
	if s.lastServer.Load() == nil {
		return s.IsDown(ctx)
	}
	ctx, cancel := healthCheckContext(ctx)
	defer cancel()
	id, err := s.askServerID(ctx)
	takesWrites := err == nil && id != 0
	return !takesWrites || s.lastServer.Load().since.After(since)
}
