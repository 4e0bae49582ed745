package joindb

import (
	"context"
	"crypto/rand"
	"database/sql"
	"sync/atomic"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// unnamedMode stands for pgx's modes cache_describe and describe_exec, in which an unprepared query has typed
// parameters, but leaves no named statement on the server. It is safe for concurrent use.
//
// Behind PgBouncer, only cache_describe works. In describe_exec, any query outside a transaction can fail.
type unnamedMode struct {
	detected atomic.Pointer[bool] // nil until the pool's mode is known
}

// detect finds pgx's mode with two test queries, since a driver's wrapper can hide the configuration. The first query
// relies on an untyped []byte parameter arriving in hexadecimal.
func (m *unnamedMode) detect(ctx context.Context, conn *sql.Conn) {
	const (
		askTyped = "SELECT $1::text = 'typed' AS joindb_mode"
		askNamed = "SELECT EXISTS (SELECT 1 FROM pg_prepared_statements WHERE statement = current_query()) AS joindb_mode"
	)
	var isTyped, isNamed bool
	if m.detected.Load() != nil || conn.QueryRowContext(ctx, askTyped, []byte("typed")).Scan(&isTyped) != nil {
		return
	}
	// If the server lacks pg_prepared_statements, the mode counts as unnamed: a unique text is correct in the default
	// mode too.
	if err := conn.QueryRowContext(ctx, askNamed).Scan(&isNamed); err == nil || sqldb.Answered(err) && ctx.Err() == nil {
		m.detected.Store(new(isTyped && !isNamed))
	}
}

func (m *unnamedMode) isDetected() bool {
	detected := m.detected.Load()
	return detected != nil && *detected
}

// uniqueText appends a comment, so that query matches no types in pgx's cache, and no statement's name on the server.
func uniqueText(query string) string { return query + "\n-- " + rand.Text() }
