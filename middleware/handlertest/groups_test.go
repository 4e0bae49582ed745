package handlertest_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/handlertest"
)

func TestGroupedRunIsComparedWithASingleOne(t *testing.T) {
	t.Parallel()
	exec := func(ctx context.Context, statement string) error {
		_, err := middleware.Tx(ctx).ExecContext(ctx, statement)
		return err
	}
	for name, tt := range map[string]struct {
		handler message.NoPublishHandlerFunc
		want    string
	}{
		"correct batch": {handler: middleware.Batch(func(ctx context.Context, msgs []*message.Message) error {
			return exec(ctx, fmt.Sprintf("UPDATE total SET n = n + %d", len(msgs)))
		})},
		"batch that updates once": {want: "as a group by", handler: middleware.Batch(
			func(ctx context.Context, _ []*message.Message) error { return exec(ctx, "UPDATE total SET n = n + 1") })},
		"setting that leaks": {want: "as a group by", handler: func(msg *message.Message) error {
			return exec(msg.Context(), "UPDATE total SET n = n + 1 WHERE current_setting('app.tenant', true) "+
				"IS DISTINCT FROM 'a'; SET LOCAL app.tenant = 'a'")
		}},
		"temporary table": {want: "no two messages", handler: func(msg *message.Message) error {
			return exec(msg.Context(), "CREATE TEMPORARY TABLE work () ON COMMIT DROP; UPDATE total SET n = n + 1")
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db, r := testdb.Open(t, testdb.PGX), &recorder{TB: t}
			testdb.Exec(t, db, "CREATE TABLE total AS SELECT 0 AS n")
			handlertest.TestGroups(r, db, tt.handler, func(int) *message.Message { return newOrder() }, "SELECT n FROM total")
			if got := strings.Join(r.errors, ""); !strings.Contains(got, tt.want) || (got == "") != (tt.want == "") {
				t.Errorf("reported %q, want %q", got, tt.want)
			}
		})
	}
}

func TestGroupsFindsAReadOutsideTheTransaction(t *testing.T) {
	t.Parallel()
	db, r := testdb.Open(t, testdb.PGX), &recorder{TB: t}
	testdb.Exec(t, db, "CREATE TABLE total AS SELECT 0 AS n")
	handlertest.TestGroups(r, db, func(msg *message.Message) error {
		ctx, total := msg.Context(), 0
		if err := db.QueryRowContext(ctx, "SELECT n FROM total").Scan(&total); err != nil {
			return err
		}
		_, err := middleware.Tx(ctx).ExecContext(ctx, "UPDATE total SET n = $1", total+1)
		return err
	}, func(int) *message.Message { return newOrder() }, "SELECT n FROM total")
	if got := strings.Join(r.errors, ""); !strings.Contains(got, "Reads need the transaction too") {
		t.Errorf("reported %q", got)
	}
}

func ExampleTestGroups() {
	_ = func(t *testing.T) { //nolint:thelper // It stands for func TestReserveInGroups.
		next := func(int) *message.Message { return newOrder() }
		handlertest.TestGroups(t, db, reserve, next, "SELECT COUNT(*) FROM reservations")
	}
	// Output:
}
