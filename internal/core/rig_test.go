package core_test

import (
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
)

const day = 24 * time.Hour

// patience is for what must happen.
const patience = 30 * time.Second

var (
	open      = teststore.Open
	on        = teststore.OnEach
	works     = teststore.Works
	refused   = teststore.Refused
	warned    = teststore.Warned
	claimOf   = teststore.Claim
	heldClaim = teststore.HeldClaim
	nothing   = teststore.Nothing
	noError   = testdb.NoError
	exec      = testdb.Exec
	count     = testdb.Count
)

func must[V any](value V, err error) func(t testing.TB) V { return testdb.Must(value, err) }
