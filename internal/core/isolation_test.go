package core_test

import (
	"context"
	"database/sql"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// noLevel takes back the level that the rig chooses on MySQL.
var noLevel = deduplicator.Isolation(sql.LevelDefault)

// stricterByDefault returns a database whose connections are above read committed.
func stricterByDefault(t *testing.T, database *testdb.Database) (_ *testdb.Database, advice string) {
	t.Helper()
	if database.Driver == testdb.PGX {
		return database.With(t, "default_transaction_isolation", "serializable"), "Isolation(sql.LevelSerializable)"
	}
	return database, "Isolation(sql.LevelRepeatableRead)"
}

func TestServiceDoesNotStartBelowItsConnectionsLevelUnasked(t *testing.T) {
	t.Parallel()
	for _, driver := range testdb.Remote {
		inEachMode(t, driver, func(t *testing.T, m mode, database *testdb.Database) {
			database, advice := stricterByDefault(t, database)
			s := newService(t, database, database.Open(t), noLevel) // A console or a producer can open the store.
			router, err := s.router(m, statements())
			if m == asPlugin {
				ctx, cancel := context.WithTimeout(t.Context(), patience)
				defer cancel()
				err = router.Run(ctx)
			}
			require.ErrorIs(t, err, deduplicator.ErrInvalidOption)
			require.ErrorContains(t, err, advice)
			require.NotContains(t, err.Error(), "release", "a new user knows no earlier release")
		})
	}
}

// enterWhatIsSeen is a handler. At read committed it sees what another transaction commits between its two reads, and
// above that it does not.
func (s *service) enterWhatIsSeen(ctx context.Context) error {
	const query = "SELECT CASE WHEN COUNT(*) > 0 THEN 'seen' ELSE 'unseen' END FROM entries"
	var seen string
	noError(s, middleware.Tx(ctx).QueryRowContext(ctx, query).Scan(&seen))
	exec(s, s.admin, enter("other"))
	noError(s, middleware.Tx(ctx).QueryRowContext(ctx, query).Scan(&seen))
	return statements(enter(seen))(ctx)
}

func TestServiceNeedsNoLevelIfMySQLsDSNHasReadCommitted(t *testing.T) {
	t.Parallel()
	inEachMode(t, testdb.MySQL, func(t *testing.T, m mode, database *testdb.Database) {
		s := newService(t, database, database.AtReadCommitted(t).Open(t), noLevel)
		s.run(m, s.enterWhatIsSeen)
		s.send(1)
		s.wantFailed(0)
		s.wantEntries(1, "seen")
	})
}

func TestHandlerRunsAtTheChosenLevel(t *testing.T) {
	t.Parallel()
	for level, wantSeen := range map[sql.IsolationLevel]string{sql.LevelReadCommitted: "seen", sql.LevelRepeatableRead: "unseen"} {
		t.Run(level.String(), func(t *testing.T) {
			t.Parallel()
			testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
				// The chosen level is never the connections'.
				if level == sql.LevelReadCommitted {
					database, _ = stricterByDefault(t, database)
				} else {
					database = database.AtReadCommitted(t)
				}
				s := newService(t, database, database.Open(t), deduplicator.Isolation(level))
				s.run(asMiddlewares, s.enterWhatIsSeen)
				s.send(1)
				s.wantFailed(0)
				s.wantEntries(1, wantSeen)
			})
		})
	}
}
