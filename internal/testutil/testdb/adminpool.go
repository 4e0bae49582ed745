package testdb

import (
	"database/sql"
	"sync"
	"testing"
)

type poolKey struct{ driver, dsn string }

type sharedPool struct {
	db    *sql.DB
	users int
}

var (
	adminPoolsMu sync.Mutex
	adminPools   = map[poolKey]*sharedPool{}
)

// adminPool returns a pool that the running tests share, because a new connection costs PostgreSQL a process with cold
// caches. The last of those tests closes it, so that checks for leaked goroutines pass. Call it outside a synctest bubble.
func adminPool(t testing.TB, driver, dsn string) *sql.DB {
	t.Helper()
	adminPoolsMu.Lock()
	defer adminPoolsMu.Unlock()
	key := poolKey{driver, dsn}
	if adminPools[key] == nil {
		adminPools[key] = &sharedPool{db: Must(sql.Open(driver, dsn))(t)}
		if OnCitus() {
			// A session on the coordinator keeps its connections to the workers. After a test has killed a worker, the
			// session's next statement fails on such a connection, so every statement gets a new session.
			adminPools[key].db.SetMaxIdleConns(0)
		}
	}
	pool := adminPools[key]
	pool.users++
	t.Cleanup(func() {
		adminPoolsMu.Lock()
		defer adminPoolsMu.Unlock()
		if pool.users--; pool.users == 0 {
			delete(adminPools, key)
			_ = pool.db.Close() // It has no open transaction.
		}
	})
	return pool.db
}
