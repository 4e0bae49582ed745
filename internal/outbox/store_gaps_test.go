package outbox_test

import (
	"context"
	"database/sql"
	"slices"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestOutputQueuesBehindOneThatItsSnapshotLacks(t *testing.T) {
	t.Parallel()
	store := open(t, testdb.Open(t, testdb.MySQL), deduplicator.Isolation(sql.LevelRepeatableRead))
	box := outbox.New(store, "stock", nil, nil)
	storeFor := func(key string, before func(*core.Tx), entities ...string) (first []bool) {
		var outputs []core.Output
		for _, entity := range entities {
			outputs = append(outputs, core.Output{Entity: entity, Topic: "orders", Message: message.NewMessage(key, nil)})
		}
		must(store.Process(t.Context(), core.Claim{Handler: "stock", Key: key}, func(ctx context.Context, tx *core.Tx) error {
			before(tx)
			return box.Store(ctx, tx.Tx, outputs)
		}))(t)
		for _, out := range outputs {
			first = append(first, out.First)
		}
		return first
	}
	first := storeFor("later", func(tx *core.Tx) {
		must(tx.ExecContext(t.Context(), "SELECT COUNT(*) FROM trail"))(t) // It takes the snapshot.
		if first := storeFor("earlier", func(*core.Tx) {}, "b"); !first[0] {
			t.Error("the only output is not first")
		}
	}, "a", "b", "", "a", "c", "b")
	if want := []bool{true, false, true, true, true, false}; !slices.Equal(first, want) {
		t.Errorf("first: %v, want %v", first, want)
	}
}
