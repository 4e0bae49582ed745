package retention_test

import (
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
)

var (
	open    = teststore.Open
	on      = teststore.OnEach
	writer  = teststore.WriterRole
	nothing = teststore.Nothing
	noError = testdb.NoError
	exec    = testdb.Exec
	count   = testdb.Count
)

func must[V any](value V, err error) func(t testing.TB) V { return testdb.Must(value, err) }
