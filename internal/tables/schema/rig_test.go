package schema_test

import (
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
)

const day = 24 * time.Hour

var (
	open            = teststore.Open
	on              = teststore.OnEach
	works           = teststore.Works
	wantOpenRefused = teststore.Refused
	writer          = teststore.WriterRole
	claimOf         = teststore.Claim
	noError         = testdb.NoError
	exec            = testdb.Exec
	count           = testdb.Count
)

func must[V any](value V, err error) func(t testing.TB) V { return testdb.Must(value, err) }
