package middleware_test

import (
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestHandlerThatXARefusesDoesNotRunTwiceEachTime(t *testing.T) {
	t.Parallel()
	statement := "CREATE TEMPORARY TABLE IF NOT EXISTS scratch (n int)"
	if testdb.IsMariaDB(testdb.MySQL) { // It allows temporary tables.
		statement = "CREATE TABLE IF NOT EXISTS scratch (n int)"
	}
	const events = 26
	var calls atomic.Int32
	database := testdb.Create(t, testdb.MySQL)
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, database)
		r.group(aheadtest.NewSingleShard(), events, func(msg *message.Message) error {
			calls.Add(1)
			if _, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), statement); err != nil {
				return err
			}
			return effect(msg)
		}, r.watchGroups())
		r.wantInFlightTogether("a", "b")
		r.onlyEffects(events)
		if got := calls.Load(); got > events+3 {
			t.Errorf("the handler ran %d times for %d events, want at most 3 repeats", got, events)
		}
	})
}
