package preflight_test

import (
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
)

var (
	open            = teststore.Open
	works           = teststore.Works
	wantOpenRefused = teststore.Refused
	wantWarning     = teststore.Warned
	writer          = teststore.WriterRole
	heldClaim       = teststore.HeldClaim
	exec            = testdb.Exec
	count           = testdb.Count
)

func must[V any](value V, err error) func(t testing.TB) V { return testdb.Must(value, err) }
