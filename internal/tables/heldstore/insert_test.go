package heldstore_test

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestMessagesThatShareStatementsKeepTheirOrderAndDueTimes(t *testing.T) {
	t.Parallel()
	onEachDatabase(t, func(r *rig) {
		const count, large, parked = 45, 20, 7
		var messages []heldstore.Claimed
		var keys []string
		for i := range count {
			key := fmt.Sprint("key-", i)
			h := heldstore.Message{Reason: heldstore.Failed, Message: message.NewMessage(key, []byte(key))}
			if i == large {
				h.Message.Payload = make([]byte, 300<<10)
			}
			claimed := heldstore.Claimed{Key: key, Message: h, Row: r.table.NewRow(r.Context(), h), Pause: time.Duration(i) * time.Hour}
			if i == parked {
				claimed.Pause = -1
			}
			messages, keys = append(messages, claimed), append(keys, key)
		}
		testdb.NoError(r, sqldb.InTx(r.Context(), r.db, nil, func(tx *sql.Tx) error {
			return r.table.In(tx, "stock").InsertAll(r.Context(), messages)
		}))

		stored := testdb.Must(sqldb.Column[string](r.db.QueryContext(r.Context(), "SELECT message_key FROM held_messages ORDER BY id")))(r)
		if !slices.Equal(stored, keys) {
			r.Fatalf("stored %v", stored)
		}
		age := r.store.Database().Dialect.Age("due_at")
		ages := testdb.Must(sqldb.Column[sql.NullInt64](r.db.QueryContext(r.Context(), "SELECT "+age+" FROM held_messages ORDER BY id")))(r)
		for i, age := range ages {
			dueIn := (-time.Duration(age.Int64) * time.Microsecond).Round(time.Hour)
			if age.Valid == (i == parked) || age.Valid && dueIn != messages[i].Pause {
				r.Errorf("message %d: due %t, in %v", i, age.Valid, dueIn)
			}
		}
	})
}

// Drivers cache prepared statements by their text.
func TestBackoffsAreNoPartOfAStatementsText(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		var mu sync.Mutex
		texts := map[string]bool{}
		db := sql.OpenDB(sqlhook.Wrap(sqlhook.Borrow(database.Open(t)), func(_ context.Context, e sqlhook.Event) error {
			mu.Lock()
			defer mu.Unlock()
			if strings.Contains(e.Query, "due_at") {
				texts[e.Query] = true
			}
			return nil
		}))
		t.Cleanup(func() { testdb.NoError(t, db.Close()) })
		store := core.StoreOf(testdb.Must(deduplicator.Open(t.Context(), db))(t))
		holdAndRetry := func(key string, pause time.Duration) (distinct int) {
			h := heldstore.Message{Reason: heldstore.Failed, Message: message.NewMessage(key, nil)}
			testdb.NoError(t, store.HoldMessage(t.Context(), core.Claim{Handler: "stock", Key: key}, h, pause))
			testdb.NoError(t, store.Held().Postpone(t.Context(), h, pause/3, pause))
			testdb.NoError(t, store.Held().Reschedule(t.Context(), h, pause))
			mu.Lock()
			defer mu.Unlock()
			return len(texts)
		}
		if first, both := holdAndRetry("a", time.Second), holdAndRetry("b", time.Minute); first < 3 || both != first {
			t.Errorf("%d statements for one backoff, and %d for two", first, both)
		}
	})
}
