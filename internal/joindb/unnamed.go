package joindb

import (
	"context"
	"crypto/rand"
	"database/sql"
	"hash/maphash"
	"sync"
	"sync/atomic"
)

// maxChecked bounds the queries that [unnamedMode] remembers. One that it has forgotten is only checked again.
const maxChecked = 1 << 14

var querySeed = maphash.MakeSeed()

// unnamedMode stands for pgx's modes cache_describe and describe_exec, in which text has typed parameters, but leaves no
// named statement on the server. It is safe for concurrent use.
type unnamedMode struct {
	detected atomic.Pointer[bool] // nil until the pool's mode is known

	mu      sync.Mutex
	checked map[uint64]bool // by the hash of a query
}

// detect observes how pgx sends text, since a wrapper can hide its configuration. An untyped parameter arrives in hexadecimal.
func (m *unnamedMode) detect(ctx context.Context, conn *sql.Conn) {
	const query = "SELECT $1::text = 'typed' AND " +
		"NOT EXISTS (SELECT 1 FROM pg_prepared_statements WHERE statement = current_query()) AS joindb_mode"
	var isUnnamed bool
	if m.detected.Load() == nil && conn.QueryRowContext(ctx, query, []byte("typed")).Scan(&isUnnamed) == nil {
		m.detected.Store(&isUnnamed)
	}
}

func (m *unnamedMode) isDetected() bool {
	detected := m.detected.Load()
	return detected != nil && *detected
}

// check reports a mistake in a new query. Behind a pooler, its statement can stay on the server, so it is not repeated.
func (m *unnamedMode) check(ctx context.Context, on session, query string) error {
	hash := maphash.String(querySeed, query)
	m.mu.Lock()
	isChecked := m.checked[hash]
	m.mu.Unlock()
	if isChecked {
		return nil
	}
	prepared, err := on.PrepareContext(ctx, uniqueText(query))
	if err != nil {
		return err
	}
	m.mu.Lock()
	if m.checked == nil || len(m.checked) >= maxChecked {
		m.checked = map[uint64]bool{}
	}
	m.checked[hash] = true
	m.mu.Unlock()
	return prepared.Close()
}

// uniqueText appends a comment, so that query matches no types in pgx's cache, and no statement's name on the server.
func uniqueText(query string) string { return query + "\n-- " + rand.Text() }
