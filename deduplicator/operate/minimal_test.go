package operate_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func errorOf[T any](_ T, err error) error { return err }

func TestMinimalStoreIsRefusedWithTheRemedy(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		ctx := t.Context()
		store := must(deduplicator.Open(ctx, database.Open(t), deduplicator.MinimalTables()))(t)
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
