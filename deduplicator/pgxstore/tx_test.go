package pgxstore_test

import (
	"context"
	"database/sql"
	"errors"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const warnConflict = "has succeeded after a deadlock or serialization failure on pgxstore.Tx"

// raiseInSavepoint fails a savepoint of pgxstore.Tx with an SQLSTATE.
func raiseInSavepoint(ctx context.Context, state string) error {
	return inSavepoint(ctx, func(tx pgx.Tx) error { return pgxSession{tx}.exec(ctx, raise(state)) })
}

// Tx stays raw: what a handler makes of an error stands, and it runs once.
func TestTxLeavesErrorsToItsHandlerAndWarnsOfDoubtfulOnes(t *testing.T) {
	t.Parallel()
	answers := func(want outcome, fail func(ctx context.Context, s *shop) error) func(*shop) {
		return func(s *shop) {
			s.runAndWant(want, func(ctx context.Context, id int) error { return s.answer(ctx, id, fail(ctx, s)) })
			assert.EqualValues(s, s.events, s.calls.Load())
		}
	}
	cases{
		"an ignored serialization failure": answers(outcome{effects: "refused", warning: warnConflict},
			func(ctx context.Context, _ *shop) error { return raiseInSavepoint(ctx, "40001") }),

		"an ignored deadlock in a step of JoinDB": answers(outcome{effects: "refused", warning: warnConflict},
			func(ctx context.Context, s *shop) error {
				return s.inStepOfJoinDB(ctx, func(ctx context.Context, _ *sql.Tx) error { return raiseInSavepoint(ctx, "40P01") })
			}),

		"a violated constraint and a lock timeout": answers(outcome{effects: "refused"}, func(ctx context.Context, _ *shop) error {
			return errors.Join(raiseInSavepoint(ctx, "23505"), raiseInSavepoint(ctx, "55P03"))
		}),

		"an ignored ErrIsolation": answers(outcome{effects: "refused", warning: "succeeded after middleware.ErrIsolation"},
			func(ctx context.Context, _ *shop) error {
				_, err := pgxstore.JoinTx(ctx, pgx.Serializable)
				return err
			}),

		"a sufficient level": answers(outcome{effects: "ok"}, func(ctx context.Context, _ *shop) error {
			_, err := pgxstore.JoinTx(ctx, pgx.ReadCommitted)
			_, errOfSQL := middleware.JoinTx(ctx, sql.LevelReadCommitted)
			return errors.Join(err, errOfSQL)
		}),

		"only a survived conflict is a note of the doctor": func(s *shop) {
			s.deliver(func(ctx context.Context, _ int) error {
				_, _ = pgxstore.JoinTx(ctx, pgx.Serializable)
				_ = raiseInSavepoint(ctx, "40P01")
				return nil
			})
			store := must(pgxstore.Open(s.Context(), s.pool))(s)
			for _, warning := range s.warnings() {
				core.StoreOf(store).Warn(warning) // Under the plugin, heartbeats carry the warning to the doctor.
			}
			levelIfConflict := map[bool]operate.Level{}
			for _, finding := range operate.Findings(s.Context(), store) {
				if strings.Contains(finding.Says, "has succeeded after") {
					levelIfConflict[strings.Contains(finding.Says, warnConflict)] = finding.Level
				}
			}
			assert.Equal(s, map[bool]operate.Level{true: operate.Note, false: operate.Warning}, levelIfConflict)
		},

		"a returned conflict": func(s *shop) {
			s.runAndWant(outcome{effects: "ok"}, func(ctx context.Context, id int) error {
				if s.isFirst(id) {
					return raiseInSavepoint(ctx, "40001")
				}
				return s.answer(ctx, id, nil)
			})
		},

		"an output of RunInTx that fails on purpose": func(s *shop) {
			s.runAndWant(outcome{effects: "refused"}, func(ctx context.Context, id int) error {
				return s.answer(ctx, id, s.inStepOfJoinDB(ctx, func(ctx context.Context, _ *sql.Tx) error {
					return errors.Join(s.publish(ctx, id), errStep)
				}))
			})
		},
	}.run(t, bothPools[1:])
}
