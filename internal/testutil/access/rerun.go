package access

import (
	"context"
	"database/sql"
	"path/filepath"
	"reflect"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// rerun is one run of a test through the handle.
type rerun struct {
	path             Path
	hasPool, wasUsed atomic.Bool
}

// joinedPool is a pool of a rerun.
type joinedPool struct {
	*rerun
	pool, handle *sql.DB
}

// Tests share their handlers, which know only a context. So these find their path by the pool of its transaction.
var (
	mu     sync.Mutex
	reruns = map[string]*rerun{} // by the name of their test
	pools  = map[*joinedPool]struct{}{}
)

var throughHandle = []Path{Handle, Step}

// Rerun runs each test on the paths [Handle] and [Step], in subtests such as "NameOfTheTest/step".
func Rerun(t *testing.T, tests ...func(*testing.T)) {
	t.Helper()
	for _, test := range tests {
		rerunOn(t, test, throughHandle...)
	}
}

// Rotate is [Rerun] for slower tests. In the short form they take the paths in turn, and first is the one to begin with.
func Rotate(t *testing.T, first int, tests ...func(*testing.T)) {
	t.Helper()
	if need.Long() {
		Rerun(t, tests...)
		return
	}
	for i, test := range tests {
		rerunOn(t, test, throughHandle[(first+i)%len(throughHandle)])
	}
}

func rerunOn(t *testing.T, test func(*testing.T), paths ...Path) {
	t.Helper()
	name := strings.TrimPrefix(filepath.Ext(runtime.FuncForPC(reflect.ValueOf(test).Pointer()).Name()), ".Test")
	for _, path := range paths {
		t.Run(name+"/"+string(path), func(t *testing.T) {
			run := &rerun{path: path}
			register(t, reruns, t.Name(), run)
			t.Cleanup(func() {
				if run.hasPool.Load() && !run.wasUsed.Load() { // A test that lacks its server has no pool.
					t.Error("no handler has used the handle; pass the store's pool to access.Use, and write through access.Run")
				}
			})
			test(t)
		})
	}
}

// register keeps an entry in one of the package's maps until the end of t.
func register[K comparable, V any](t testing.TB, entries map[K]V, key K, value V) {
	mu.Lock()
	defer mu.Unlock()
	entries[key] = value
	t.Cleanup(func() {
		mu.Lock()
		defer mu.Unlock()
		delete(entries, key)
	})
}

// Use makes the handlers of a store on pool take the path of t. In a rerun, it closes pool at the end of t.
func Use(t testing.TB, pool *sql.DB) {
	t.Helper()
	run := rerunOf(t)
	if run == nil {
		return
	}
	run.hasPool.Store(true)
	handle := middleware.JoinDB(pool)
	t.Cleanup(func() { _ = handle.Close() }) // A connection that the test has cut says so.
	register(t, pools, &joinedPool{rerun: run, pool: pool, handle: handle}, struct{}{})
}

// rerunOf returns nil unless t is a rerun, or a subtest of one.
func rerunOf(t testing.TB) *rerun {
	mu.Lock()
	defer mu.Unlock()
	for name, run := range reruns {
		if strings.HasPrefix(t.Name()+"/", name+"/") {
			return run
		}
	}
	return nil
}

// Run is [Path.Run] on the path of the test whose handler has ctx.
func Run(ctx context.Context, work func(Session) error) error {
	joined := poolOf(ctx)
	if joined == nil {
		return Tx.Run(ctx, nil, work)
	}
	joined.wasUsed.Store(true)
	return joined.path.Run(ctx, joined.handle, work)
}

// Exec is [Run] for a single statement.
func Exec(ctx context.Context, statement string, args ...any) error {
	return Run(ctx, func(session Session) error {
		_, err := session.ExecContext(ctx, statement, args...)
		return err
	})
}

// poolOf returns nil unless the transaction of ctx belongs to a rerun. It avoids middleware.Tx, since the library notes
// a call of that.
func poolOf(ctx context.Context) *joinedPool {
	mu.Lock()
	defer mu.Unlock()
	for joined := range pools {
		if tx, ok := ctx.Value(sqldb.TxKey{}).(*sql.Tx); ok && txscope.BelongsTo(tx, joined.pool) {
			return joined
		}
	}
	return nil
}
