package core_test

import (
	"context"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// The handler's statement waits for a row that stays locked. Its transaction must not keep the claim, or the message
// could be neither retried nor held.
func TestStatementThatOutlastsItsMessageIsEnded(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		for _, path := range []string{"single", "held", "group"} {
			for _, method := range []string{"Exec", "ExecContext"} {
				t.Run(path+"/"+method, func(t *testing.T) {
					t.Parallel()
					runawayStatement(t, testdb.Create(t, database.Driver), path, method == "ExecContext")
				})
			}
		}
	})
}

func runawayStatement(t *testing.T, database *testdb.Database, path string, passesContext bool) {
	t.Helper()
	db, side := database.Open(t), database.Open(t)
	store := open(t, db)
	exec(t, side, "CREATE TABLE locked (n int)")
	exec(t, side, "INSERT INTO locked VALUES (0)")
	job := must(side.BeginTx(t.Context(), nil))(t)
	must(job.ExecContext(t.Context(), "UPDATE locked SET n = 1"))(t)
	claim := claimOf("slow")
	if path == "held" {
		claim = heldClaim(t, store, "slow")
	}

	ctx, timeOut := context.WithCancelCause(t.Context())
	defer timeOut(nil)
	work := func(_ context.Context, tx *core.Tx) error {
		time.AfterFunc(200*time.Millisecond, func() { timeOut(context.DeadlineExceeded) })
		statementCtx := context.WithoutCancel(ctx)
		if passesContext {
			statementCtx = ctx
		}
		_, err := tx.ExecContext(statementCtx, "UPDATE locked SET n = 2")
		return &core.WorkError{Err: err}
	}
	result := make(chan error, 1)
	go func() {
		if path == "group" {
			claims := []core.Claim{claim, claimOf("other")}
			result <- store.ProcessGroup(ctx, claims, func(tx *core.Tx) (int, error) { return 1, work(ctx, tx) })
			return
		}
		_, err := store.Process(ctx, claim, work)
		result <- err
	}()
	select {
	case err := <-result:
		if err == nil || core.Raised(err, core.ErrTxEnded) {
			t.Fatalf("error %v, want that of the statement", err)
		}
	case <-time.After(patience):
		t.Fatal("the statement is still running")
	}
	if isNew, err := store.Process(t.Context(), claim, nothing); !isNew || err != nil {
		t.Errorf("the next attempt: new %v, error %v", isNew, err)
	}
	noError(t, job.Commit()) // No other session was ended.
}
