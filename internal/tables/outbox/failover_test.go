package outbox_test

import (
	"database/sql"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

const noUUID, noEntity = "", ""

// loseOutputsFrom leaves the table as a standby has it that lacks the outputs from a number on.
func loseOutputsFrom(t *testing.T, store *deduplicator.Store, from int) {
	t.Helper()
	db := core.StoreOf(store).Database()
	// A real failover takes time, so a reused number gets a later stamp. SQLite's clock counts only milliseconds.
	await(t, db.DB, 0, "SELECT COUNT(*) FROM output_messages WHERE stored_at >= "+db.Dialect.Now())
	exec(t, db.DB, fmt.Sprint("DELETE FROM output_messages WHERE number >= ", from))
	exec(t, db.DB, fmt.Sprintf(map[sqldb.Dialect]string{
		sqldb.PostgreSQL: "ALTER TABLE output_messages ALTER COLUMN number RESTART WITH %d",
		sqldb.MySQL:      "ALTER TABLE output_messages AUTO_INCREMENT = %d",
		sqldb.SQLite:     "UPDATE sqlite_sequence SET seq = %d - 1 WHERE name = 'output_messages'",
	}[db.Dialect], from))
}

// Both outputs have the same number and UUID.
func TestRelayChangesOnlyTheRowThatItHasRead(t *testing.T) {
	t.Parallel()
	for name, response := range map[string]error{"accepted": nil, "refused": errRefused} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			on(t, func(t *testing.T, db *sql.DB) {
				atBroker, respond, attempts := make(chan struct{}), make(chan struct{}), make(chan int, 1)
				b := &broker{do: func(topic string, _ *message.Message) error {
					if topic == "after" {
						attempts <- count(t, db, "SELECT attempts FROM output_messages")
						return nil
					}
					close(atBroker)
					<-respond
					return response
				}}
				store := openStore(t, db)
				outbox := deduplicator.NewOutbox(store, b, deduplicator.OutboxLogger(watermill.NopLogger{}))
				publish(t, db, outbox, "before", newMessage(noUUID, "a"))
				startRelay(t, outbox)
				wait.Receive(t, "the first output to reach the broker", atBroker)
				loseOutputsFrom(t, store, 1)
				publish(t, db, outbox, "after", newMessage(noUUID, "a"))
				close(respond)
				await(t, db, 0, "SELECT COUNT(*) FROM output_messages")
				if len(attempts) == 0 {
					t.Fatal("the new output was deleted unpublished")
				}
				if <-attempts != 0 {
					t.Error("the new output was charged with the lost one's refusal")
				}
			})
		})
	}
}

func TestHandoffChangesOnlyTheRowThatItHasStored(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		r := newHandoffRig(t, db)
		lost := r.commitOutputs("a1 a2 a3")[0]
		loseOutputsFrom(t, r.store, 1)
		publish(t, db, deduplicator.NewOutbox(r.store, nil), "out", message.NewMessage("a1", []byte("new")))
		r.publishThrough(lost, encryptInPlace)
		r.wantAfterRelay("A1 A2 A3 new")
	})
}

func TestLostOutputLetsNoNewOneOvertake(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		store := openStore(t, db)
		for _, together := range []int{1, 3} {
			o := outbox.New(core.StoreOf(store), fmt.Sprint("handler ", together), nil, nil)
			commit := func(n int) []outbox.Output {
				outputs := make([]outbox.Output, n)
				for i := range outputs {
					outputs[i] = outbox.Output{Entity: "a", Topic: "out", Message: newMessage(noUUID, "a")}
				}
				tx := must(db.BeginTx(t.Context(), nil))(t)
				noError(t, o.Store(t.Context(), tx, outputs))
				noError(t, tx.Commit())
				return outputs
			}
			lost := commit(2)
			loseOutputsFrom(t, store, int(lost[0].Number))
			commit(1)
			o.Sent(t.Context(), lost...)
			if commit(together)[0].First {
				t.Errorf("%d together: an output may be published before its predecessor", together)
			}
			o.Wait()
		}
	})
}

func TestReusedNumbersAreFoundBehindABacklog(t *testing.T) {
	t.Parallel()
	const backlog = 3000
	for name, stored := range map[string]int{"behind the cursor": 5, "past the cursor": 20} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db := testdb.Open(t, testdb.PGX)
			store := openStore(t, db)
			commit := func(n int) {
				for i := range n {
					publish(t, db, deduplicator.NewOutbox(store, nil), "orders", newMessage(noUUID, fmt.Sprint("z", i)))
				}
			}
			storeDueOutputs(t, db, "outbox", "broken", "CONCAT('e', i)", backlog)
			commit(10)
			poll := outbox.New(core.StoreOf(store), "outbox", nil, nil).Poller("z")
			must(poll(t.Context()))(t)
			loseOutputsFrom(t, store, backlog+1)
			commit(stored)
			found := must(poll(t.Context()))(t)
			for i := range int64(stored) {
				if !slices.Contains(found, backlog+1+i) {
					t.Fatalf("the first poll after the failover missed output %d", backlog+1+i)
				}
			}
		})
	}
}

func TestClockThatIsSetBackBlocksNoOutput(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		store, b := openStore(t, db), &broker{}
		outbox := deduplicator.NewOutbox(store, b)
		publish(t, db, outbox, "orders", newMessage("new", "a"), newMessage("refused", "b"), newMessage("keyless", noEntity))
		ahead := core.StoreOf(store).Database().Dialect.FromNow(2 * time.Minute)
		exec(t, db, "UPDATE output_messages SET stored_at = "+ahead+", due_at = "+ahead)
		exec(t, db, "UPDATE output_messages SET attempts = 2 WHERE uuid = 'refused'")
		startRelay(t, outbox)
		b.await(t, 3)
	})
}
