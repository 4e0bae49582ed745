package runbooks_test

import (
	"cmp"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// withConflict runs a test on shops that hold a malformed event and its correction. Where order is kept, a later event
// waits behind them. Effects are those to expect after the correction.
func withConflict(t *testing.T, p programs, test func(s *shop, effects string)) {
	for _, config := range some(sequence, keepOrder, rejectStale, settings{}) {
		t.Run(cmp.Or(config.Ordering, "unordered"), func(t *testing.T) {
			t.Parallel()
			testdb.On(t, some(testdb.Servers...), func(t *testing.T, database *testdb.Database) {
				s, effects := newShop(t, p, database, config), "paid"
				s.send(1, "malformed")
				if s.Ordering == sequence.Ordering || s.Ordering == keepOrder.Ordering {
					s.send(2, "shipped")
					effects += ", shipped"
				}
				s.send(1, "paid")
				test(s, effects)
			})
		})
	}
}

func TestCorrectionSurvivesAKillAtEachStep(t *testing.T) {
	t.Parallel()
	programs := build(t)
	for _, original := range some("skipped", "held") {
		t.Run(original, func(t *testing.T) {
			t.Parallel()
			withConflict(t, programs, func(s *shop, effects string) {
				s.process.Kill()
				if original == "skipped" {
					s.act("skip", s.find(deduplicator.Permanent))
				}
				state := func() string {
					return testdb.Must(s.runHeld("export"))(s) + testdb.Must(s.runHeld("export", "--skipped"))(s)
				}
				operator, before := s.settings, state()
				operator.Command = []string{"correct", s.find(deduplicator.Conflict), "--as", "ann", "--note", "resent", "--yes"}
				for testdb.Count(s, s.db, "SELECT COUNT(*) FROM actions WHERE action = 'correct'") == 0 {
					require.Equal(s, before, state(), "after a kill at step %d", operator.HangAt)
					operator.HangAt++
					s.killWhenItHangs(operator)
				}
				s.Logf("killed held at %d steps", operator.HangAt)
				require.Greater(s, operator.HangAt, int32(5))

				s.Fixed = true // The original would succeed now.
				service := s.settings
				service.HangAt = 1
				s.killWhenItHangs(service)
				s.start()
				s.send(1, "paid")
				s.awaitEffectsAndGivenUp(effects, "malformed")
			})
		})
	}
}

// killWhenItHangs starts a process, kills it, and returns when the server has rolled its transaction back.
func (s *shop) killWhenItHangs(config settings) {
	s.Helper()
	process := child.Spawn(s.T, config)
	process.Await("the step", func(line string) bool { return line == "hangs" })
	process.Kill()
	for _, table := range []string{"held_messages", "skipped_messages"} {
		testdb.Exec(s, s.db, "UPDATE "+table+" SET attempts = attempts")
	}
}
