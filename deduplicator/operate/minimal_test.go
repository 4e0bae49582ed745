package operate_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
)

func errorOf[T any](_ T, err error) error { return err }

func TestMinimalStoreIsRefusedWithTheRemedy(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		ctx := t.Context()
		store := teststore.Open(t, database.Open(t), deduplicator.MinimalTables())
		r := &rig{T: t, store: store}
		for _, command := range []string{"", "list", "doctor", "retry"} {
			r.held(command).wantExit(exitFailed, "MinimalTables")
		}
		r.mount(operate.Read).get(overviewPage, wantPage{status: 501, text: "MinimalTables"})
		assert.Contains(t, fmt.Sprint(operate.Findings(ctx, store)), "MinimalTables")
		for name, err := range map[string]error{
			"Held":         errorOf(operate.Held(ctx, store, operate.Filter{}, 0)),
			"Preview":      errorOf(operate.Preview(ctx, store, operate.Retry, operate.Filter{})),
			"Find":         errorOf(operate.Find(ctx, store, "a")),
			"Entity":       errorOf(operate.Entity(ctx, store, "a")),
			"Outputs":      errorOf(operate.Outputs(ctx, store)),
			"ChangeOutput": operate.ChangeOutput(ctx, store, operate.Retry, 1, "ann", ""),
			"SettleEffect": operate.SettleEffect(ctx, store, 1, "key", false, nil, "ann", ""),
		} {
			assert.ErrorContains(t, err, "MinimalTables", name)
		}

		script := r.held("schema").wantSuccess("entity_versions")
		assert.Equal(t, 2, strings.Count(script, "CREATE TABLE"))
		r.held("schema", "--minimal=false").wantSuccess("held_messages")
		(&rig{T: t}).held("schema", "--minimal", "--dialect", string(database.Driver.Dialect)).wantSuccess(script)
	})
}

// Without its last step, a store cannot tell which instances run, so a rename could move the keys of a running handler.
func TestStoreThatLacksASchemaStepIsRefusedWithTheRemedy(t *testing.T) {
	t.Parallel()
	for table, step := range map[string]string{"handler_controls": "2", "handler_reports": "5"} {
		t.Run(table, func(t *testing.T) {
			t.Parallel()
			db := testdb.Open(t, testdb.SQLite)
			testdb.Exec(t, db, "CREATE TABLE "+table+" (of_the_application text)")
			r, remedy := newRig(t, db), "need schema step "+step
			r.addKeys("stock", 0, "1")

			r.held("rename-handler", "stock", "Stock", "--yes").wantExit(exitFailed, remedy)
			r.want(1, "SELECT COUNT(*) FROM processed_messages WHERE consumer_name = 'stock'")
			assert.ErrorIs(t, operate.ChangeHandler(t.Context(), r.store, operate.Pause, "stock", "ann", ""), deduplicator.ErrSchema)
			r.mount(operate.Act).get(overviewPage, wantPage{status: 501, text: remedy})
			assert.Contains(t, fmt.Sprint(operate.Findings(t.Context(), r.store)), remedy)
			r.held("schema", "--from", step).wantSuccess(table)
		})
	}
}
