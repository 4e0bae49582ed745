package joindb

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// onDialect is an owner without a transaction.
type onDialect sqldb.Dialect

func (o onDialect) Dialect() sqldb.Dialect { return sqldb.Dialect(o) }
func (onDialect) Abort(error)              {}
func (onDialect) RepeatAlone()             {}

func (onDialect) IsLongLock(error, time.Duration) bool { return false }

func isRefused(dialect sqldb.Dialect, query string) bool {
	return NewCall(nil, nil, onDialect(dialect)).screen(query) != nil
}

var (
	refusedEverywhere = []string{
		"BEGIN", "begin immediate", "START TRANSACTION", "Commit;", "END", "ABORT", "XA END 'x'", "ROLLBACK", "ROLLBACK WORK",
		"ROLLBACK AND CHAIN", "ROLLBACK -- TO a", " ;\n-- one\n# two\n/* three */COMMIT", "/*/ still a comment */ COMMIT",
		"COMMIT-- now", "END/* now */", "ABORT; BEGIN", "ROLLBACK TRANSACTION name", "ROLLBACK NO RELEASE", "ROLLBACK RELEASE",
		"ROLLBACK /* a /* nested */ comment */ AND CHAIN",
	}
	refusedOnMySQL = []string{
		"CREATE TABLE t (n int)", "create or replace table t (n int)", "CREATE TABLE temporary (n int)", "TRUNCATE t",
		"LOCK TABLES t WRITE", "DROP INDEX i ON t",
	}
	allowed = []string{
		"", "SELECT 'COMMIT'", "-- COMMIT\nSELECT 1", "/* COMMIT", "(SELECT 1)", "SAVEPOINT a", "RELEASE SAVEPOINT a",
		"ROLLBACK TO a", "rollback work /* of GORM */ to savepoint a", "ROLLBACK TRANSACTION TO\"a\"",
		"CREATE TEMPORARY TABLE t (n int)", "CREATE OR REPLACE TEMPORARY TABLE t (n int)", "DROP TEMPORARY TABLE t",
		"commit_reservation", "end2end", "start-job", "begin.order", "abort order", "rollback payment",
	}
)

func TestOnlyStatementsThatEndATransactionAreRefused(t *testing.T) {
	t.Parallel()
	for _, dialect := range []sqldb.Dialect{sqldb.PostgreSQL, sqldb.MySQL, sqldb.SQLite} {
		for _, query := range refusedEverywhere {
			assert.True(t, isRefused(dialect, query), "%v: %q", dialect, query)
		}
		for _, query := range refusedOnMySQL {
			assert.Equal(t, dialect == sqldb.MySQL, isRefused(dialect, query), "%v: %q", dialect, query)
		}
		for _, query := range allowed {
			assert.False(t, isRefused(dialect, query), "%v: %q", dialect, query)
		}
	}
}

func FuzzCommentsDoNotChangeTheVerdict(f *testing.F) {
	for _, queries := range [][]string{refusedEverywhere, refusedOnMySQL, allowed} {
		for _, query := range queries {
			f.Add("COMMIT", query)
		}
	}
	f.Fuzz(func(t *testing.T, comment, query string) {
		line, _, _ := strings.Cut(comment, "\n")
		block, _, _ := strings.Cut(comment, "*/")
		assert.Equal(t, isRefused(sqldb.MySQL, query), isRefused(sqldb.MySQL, "--"+line+"\n/*"+block+"*/"+query))
	})
}
