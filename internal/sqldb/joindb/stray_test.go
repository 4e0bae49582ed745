package joindb_test

import (
	"reflect"
	"runtime"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/joindb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func countWarnings(handler func()) (count int) {
	joindb.NewCall(nil, nil, nil).Run("", func(string) { count++ }, handler)
	return count
}

func TestStrayWriteWarnsOnlyTheInnermostHandlerOfItsGoroutine(t *testing.T) {
	t.Parallel()
	handle := open(t, testdb.Open(t, testdb.PGX))
	testdb.Exec(t, handle, "CREATE TABLE numbers (n integer)")
	write := func() {
		_, err := handle.Exec("DELETE FROM numbers")
		assert.ErrorIs(t, err, deduplicator.ErrUnavailable)
	}
	const handlers = 16
	var started, all sync.WaitGroup
	started.Add(handlers)
	for range handlers {
		all.Go(func() {
			assert.Equal(t, 2, countWarnings(func() {
				started.Done()
				started.Wait()
				write()
				assert.Equal(t, 1, countWarnings(write))
				assert.Panics(t, func() { countWarnings(func() { panic("in the inner handler") }) })
				write()
			}))
		})
		all.Go(func() { _, err := handle.Exec("DELETE FROM numbers"); assert.NoError(t, err) })
	}
	all.Wait()
}

func TestStrayWriteWarnsAHandlerWhoseGoroutineWasIdentifiedEarlier(t *testing.T) {
	t.Parallel()
	handle := open(t, testdb.Open(t, testdb.SQLite))
	testdb.Exec(t, handle, "CREATE TABLE numbers (n integer)")
	goroutine, count := joindb.Goroutine(), 0
	assert.NotEmpty(t, goroutine)
	for range 2 { // The handlers of one transaction share a goroutine.
		joindb.NewCall(nil, nil, nil).Run(goroutine, func(string) { count++ }, func() {
			_, err := handle.Exec("DELETE FROM numbers")
			assert.ErrorIs(t, err, deduplicator.ErrUnavailable)
		})
	}
	testdb.Exec(t, handle, "DELETE FROM numbers")
	assert.Equal(t, 2, count)
}

// Further frames would appear in each of the user's profiles and panics.
func TestRunCallsTheHandlerDirectly(t *testing.T) {
	t.Parallel()
	open(t, testdb.Open(t, testdb.SQLite))
	var caller uintptr
	countWarnings(func() { caller, _, _, _ = runtime.Caller(1) })
	assert.Contains(t, runtime.FuncForPC(caller).Name(), "(*Call).Run")
}

func TestPlaceOfAWarningOmitsTheLibrarysFrames(t *testing.T) {
	t.Parallel()
	isOmitted := func(function reflect.Value) bool {
		return joindb.IsLeftOut(runtime.Frame{Function: runtime.FuncForPC(function.Pointer()).Name()})
	}
	assert.True(t, isOmitted(reflect.ValueOf(joindb.NewCall)), "internal")
	assert.True(t, isOmitted(reflect.ValueOf(middleware.JoinDB)), "middleware")
	assert.True(t, isOmitted(reflect.ValueOf(deduplicator.NewOutbox)), "deduplicator")
	assert.True(t, isOmitted(reflect.ValueOf(pgxstore.JoinPool)), "pgxstore")
	assert.False(t, isOmitted(reflect.ValueOf(assert.True)), "another module")
}
