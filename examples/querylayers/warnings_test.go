package querylayers_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/examples/querylayers"
)

// stock is a row of the table.
type stock struct {
	Product  string `gorm:"primaryKey"`
	Quantity int
}

// places are the lines of a handler that must be reported, as "file.go:line".
type places map[string]bool

// mark notes its caller's line, and returns the error of the call on that line.
func (p places) mark(result *gorm.DB) error {
	_, file, line, _ := runtime.Caller(1)
	p[fmt.Sprint(filepath.Base(file), ":", line)] = true
	return result.Error
}

// requireOneWarningEach checks that there is a warning for each place, and no other.
func (p places) requireOneWarningEach(t *testing.T, beginning string, warnings []string) {
	t.Helper()
	require.Len(t, warnings, len(p))
	for place := range p {
		assert.Regexp(t, beginning+`[^\n]*\b`+place+`\b`, strings.Join(warnings, "\n"))
	}
}

// deliverWithARetry calls run twice from the same line, because a place is the whole chain of its callers.
func (s *service) deliverWithARetry(t *testing.T, run attempt) {
	t.Helper()
	then := func(result error) attempt {
		return func(ctx context.Context) error {
			assert.NoError(t, run(ctx))
			return result
		}
	}
	s.deliverAndWantAttempts(t, then(errPlanned), then(nil))
}

// onGORM runs test with each way in which GORM sends a write. By default, each has a transaction of its own.
func onGORM(t *testing.T, test func(t *testing.T, s *service, orm *gorm.DB)) {
	t.Helper()
	for configName, config := range map[string]gorm.Config{
		"default":                {Logger: logger.Discard},
		"SkipDefaultTransaction": {Logger: logger.Discard, SkipDefaultTransaction: true},
		"PrepareStmt":            {Logger: logger.Discard, PrepareStmt: true},
	} {
		for protectionName, protect := range protections {
			t.Run(configName+"/"+protectionName, func(t *testing.T) {
				t.Parallel()
				var orm *gorm.DB
				open := func(db *sql.DB) (_ querylayers.Stocks, err error) {
					orm, err = gorm.Open(postgres.New(postgres.Config{Conn: db}), new(config))
					return nil, err
				}
				s := startService(t, layer{openPool: openPGXStore, open: open}, protect)
				test(t, s, orm)
			})
		}
	}
}

// The handler ignores the errors.
func TestForgottenWithContextCommitsNothingAndIsReportedWithItsLine(t *testing.T) {
	t.Parallel()
	onGORM(t, func(t *testing.T, s *service, orm *gorm.DB) {
		const product = "forgotten"
		forgotten := places{}
		forgetful := func(ctx context.Context) error {
			assert.NoError(t, errors.Join(orm.WithContext(ctx).Create(&stock{"half", 1}).Error, orm.Find(new([]stock)).Error))
			for _, err := range []error{
				forgotten.mark(orm.Create(&stock{product, 1})),
				forgotten.mark(orm.Model(&stock{Product: product}).Update("quantity", 2)),
				forgotten.mark(orm.Delete(&stock{Product: "absent"})),
				forgotten.mark(orm.Exec("UPDATE stocks SET quantity = 3 WHERE product = ?", product)),
				orm.Transaction(func(tx *gorm.DB) error {
					return forgotten.mark(tx.Delete(&stock{Product: "absent"}))
				}),
			} {
				assert.ErrorIs(t, err, deduplicator.ErrUnavailable)
			}
			return nil
		}
		corrected := func(ctx context.Context) error { return orm.WithContext(ctx).Create(&stock{"joined", 1}).Error }
		s.deliverAndWantAttempts(t, forgetful, forgetful, corrected)
		require.Equal(t, quantities{"joined": 1}, s.committed(t))
		forgotten.requireOneWarningEach(t, noContextWarning, s.warnings())
	})
}

func TestUnlockThroughGORMIsReportedWithItsLine(t *testing.T) {
	t.Parallel()
	const key = "(hashtext(current_schema()))"
	onGORM(t, func(t *testing.T, s *service, orm *gorm.DB) {
		unlocks := places{}
		run := func(ctx context.Context) error {
			return orm.WithContext(ctx).Connection(func(conn *gorm.DB) error {
				return errors.Join(
					conn.Exec("SELECT pg_advisory_lock"+key).Error,
					unlocks.mark(conn.Exec("SELECT pg_advisory_unlock"+key)),
				)
			})
		}
		s.deliverWithARetry(t, run)
		unlocks.requireOneWarningEach(t, unlockWarning, s.warnings())
	})
}
