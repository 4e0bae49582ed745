package guards_test

import (
	"math/rand/v2"
	"strconv"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestGroupsThatAreCutShortJudgeAsSingleTransactionsDo(t *testing.T) {
	t.Parallel()
	const seed = 1
	entities := []string{"a", "a b", " 7 ", "é"}
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		db, guard := prepare(t, database, rejectStale())
		random := rand.New(rand.NewPCG(seed, 0))
		seen := map[string]bool{}
		for round := range 40 {
			group := make([]*message.Message, 1+random.IntN(8))
			for i := range group {
				group[i] = withContent(strconv.Itoa(round/4+random.IntN(3)), strconv.Itoa(random.IntN(2)))
				// The suffix keeps bringing entities that have no row yet.
				group[i].Metadata.Set("entity", entities[random.IntN(len(entities))]+strconv.Itoa(round/10))
			}
			turns := random.IntN(len(group) + 1)
			var want []string
			for _, msg := range group[:turns] {
				alone := judge(t, db, guard, msg, false)
				want, seen[alone] = append(want, alone), true
			}
			require.Equal(t, want, judgeTogether(t, db, guard, "in groups", turns, group), "seed %d, round %d", seed, round)
		}
		require.Equal(t, map[string]bool{"ok": true, "stale": true, "invalid": true}, seen)
	})
}

func TestGroupJudgesByWhatCommitsWhileItWaitsForARow(t *testing.T) {
	t.Parallel()
	testdb.On(t, []testdb.Driver{testdb.PGX}, func(t *testing.T, database *testdb.Database) {
		db, guard := prepare(t, database, rejectStale())
		for _, version := range []string{"5", "6"} { // The other transaction inserts the row, and then updates it.
			other := testdb.Must(db.BeginTx(t.Context(), nil))(t)
			require.NoError(t, guard.Admit(t.Context(), other, "stock", withContent(version, "updated")))
			var pid int
			require.NoError(t, other.QueryRowContext(t.Context(), "SELECT pg_backend_pid()").Scan(&pid))

			tie, verdicts := withContent(version, "deleted"), make(chan []string, 1)
			go func() {
				defer close(verdicts)
				verdicts <- judgeTogether(t, db, guard, "stock", 1, []*message.Message{tie, withContent("9", "no turn")})
			}()
			require.Eventually(t, func() (isWaiting bool) {
				const query = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE $1 = ANY(pg_blocking_pids(pid)))"
				return db.QueryRowContext(t.Context(), query, pid).Scan(&isWaiting) == nil && isWaiting
			}, time.Minute, 10*time.Millisecond)
			require.NoError(t, other.Commit())

			require.Equal(t, []string{"invalid"}, <-verdicts)
			require.Equal(t, "invalid", judge(t, db, guard, tie, false), "the row has the other transaction's state again")
		}
	})
}
