package middleware_test

import (
	"database/sql"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// On PostgreSQL a single message's claim, hold check and guard are one statement, with one snapshot.

var byNumber = ordering.VersionFromMetadata("number")

func numberedEvent(id, number string) *message.Message {
	return event(id, "order_id", "a", "number", number)
}

// onPostgresLevels runs a test at each isolation level of PostgreSQL.
func onPostgresLevels(t *testing.T, test func(r *rig)) {
	t.Helper()
	for _, level := range []sql.IsolationLevel{sql.LevelReadCommitted, sql.LevelRepeatableRead, sql.LevelSerializable} {
		t.Run(level.String(), func(t *testing.T) {
			t.Parallel()
			r := newRig(t, testdb.Create(t, testdb.PGX))
			r.store = must(deduplicator.Open(t.Context(), r.db, deduplicator.Isolation(level)))(t)
			test(r)
		})
	}
}

// publishBehind publishes msg while another transaction has run statements, and ends that once msg waits for it.
func (r *rig) publishBehind(msg *message.Message, end func(*sql.Tx) error, statements ...string) {
	r.Helper()
	other := must(r.db.BeginTx(r.Context(), nil))(r)
	var pid string
	noError(r, other.QueryRowContext(r.Context(), "SELECT pg_backend_pid()").Scan(&pid))
	for _, statement := range statements {
		must(other.ExecContext(r.Context(), statement))(r)
	}
	published := make(chan error, 1)
	go func() { published <- r.broker.Publish("orders", msg) }()
	r.await(1, "SELECT COUNT(DISTINCT pid) FROM pg_locks WHERE NOT granted AND "+pid+" = ANY (pg_blocking_pids(pid))")
	noError(r, end(other))
	noError(r, wait.Receive(r, "the ack of "+wait.Describe(msg), published))
}

func TestEventBehindAHeldOneLeavesTheVersionAlone(t *testing.T) {
	t.Parallel()
	r := newRig(t, testdb.Create(t, testdb.PGX))
	var fixed atomic.Bool
	r.handle(failsUntil(&fixed, "a1", r.logged()), middleware.KeepOrder(byOrder), middleware.RejectStale(byOrder, byNumber))
	r.publish("orders", numberedEvent("a1", "1"), numberedEvent("a2", "2"))
	fixed.Store(true)
	r.await(0, "SELECT COUNT(*) FROM held_messages")
	if got := r.order(); !slices.Equal(got, []string{"a1", "a2"}) {
		t.Errorf("the effects are %v, want a1 and a2", got)
	}
}

// With a synchronous standby, the transaction of a duplicate commits. Here a counter that no rollback resets stands in.
func TestDuplicateDoesNotReachItsGuard(t *testing.T) {
	t.Parallel()
	r := newRig(t, testdb.Create(t, testdb.PGX))
	r.exec(`CREATE SEQUENCE writes;
		CREATE FUNCTION count_write() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM nextval(''writes''); RETURN NEW; END';
		CREATE TRIGGER count_write BEFORE INSERT OR UPDATE ON entity_sequences FOR EACH ROW EXECUTE FUNCTION count_write()`)
	r.handle(effect, middleware.Sequence(byOrder, byNumber))
	r.publish("orders", numberedEvent("a1", "1"), numberedEvent("a1", "1"))
	if writes := r.count("SELECT last_value FROM writes"); writes != 1 {
		t.Errorf("the guard has written for a duplicate: %d writes", writes)
	}
}

func TestSequenceAdmitsANumberOnceThoughItsSnapshotIsOld(t *testing.T) {
	t.Parallel()
	onPostgresLevels(t, func(r *rig) {
		r.handle(r.logged(), middleware.Sequence(byOrder, byNumber))
		r.publish("orders", numberedEvent("a1", "1"))
		r.publishBehind(numberedEvent("another a2", "2"), (*sql.Tx).Commit, "UPDATE entity_sequences SET last_number = 2")
		r.publish("orders", numberedEvent("a3", "3"))
		if got := r.order(); !slices.Equal(got, []string{"a1", "a3"}) {
			r.Errorf("the effects are %v, want a1 and a3", got)
		}
	})
}

// Another instance has the message too, and holds it or rolls back while this one's statement waits.
func TestClaimThatHasWaitedNeedsNoNewHoldCheck(t *testing.T) {
	t.Parallel()
	onPostgresLevels(t, func(r *rig) {
		r.handle(r.logged(), middleware.KeepOrder(byOrder))
		claim := func(key string) string {
			return "INSERT INTO processed_messages (consumer_name, message_key, processed_at) VALUES ('stock', '" + key + "', now())"
		}
		const hold = "INSERT INTO held_messages (consumer_name, message_key, entity, position, reason, error, attempts," +
			" held_at, topic, uuid, metadata, payload) VALUES ('stock', 'a2', 'a', 0, 'permanent', '', 1, now(), 'orders', '', '', '')"
		r.publishBehind(numberedEvent("a1", "1"), (*sql.Tx).Rollback, claim("a1"), hold)
		r.publishBehind(numberedEvent("a2", "2"), (*sql.Tx).Commit, claim("a2"), hold)
		r.publish("orders", numberedEvent("a3", "3"))
		if got := r.order(); !slices.Equal(got, []string{"a1"}) {
			r.Errorf("the effects are %v, want only a1", got)
		}
		r.want(2, "SELECT COUNT(*) FROM held_messages")
	})
}

// An error of the claim would be taken for an outage, and stop the shard.
func TestGuardThatIsRefusedWithinTheClaimFailsOnlyItsMessage(t *testing.T) {
	t.Parallel()
	r := newRig(t, testdb.Create(t, testdb.PGX))
	r.exec("ALTER TABLE entity_sequences ADD CONSTRAINT not_a CHECK (entity <> 'a')")
	r.handle(effect, middleware.Sequence(byOrder, byNumber))
	r.publish("orders", numberedEvent("a1", "1"), event("b1", "order_id", "b", "number", "1"))
	r.want(1, "SELECT COUNT(*) FROM held_messages WHERE error LIKE '%not_a%'")
	r.want(1, "SELECT COUNT(*) FROM effects")
}

// Each transaction of a message tries to insert its key once, and no rollback resets the counter.
func TestDuplicateAndStaleEventTakeOneTransactionEach(t *testing.T) {
	t.Parallel()
	r := newRig(t, testdb.Create(t, testdb.PGX))
	r.exec(`CREATE SEQUENCE claims;
		CREATE FUNCTION count_claim() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM nextval(''claims''); RETURN NEW; END';
		CREATE TRIGGER count_claim BEFORE INSERT ON processed_messages FOR EACH ROW EXECUTE FUNCTION count_claim()`)
	r.handle(effect, middleware.RejectStale(byOrder, byNumber))
	r.publish("orders", numberedEvent("a2", "2"), numberedEvent("a2", "2"), numberedEvent("a1", "1"))
	r.want(3, "SELECT last_value FROM claims")
	r.want(1, "SELECT COUNT(*) FROM effects")
	r.want(2, "SELECT COUNT(*) FROM processed_messages")
}

// Event b1 waits behind the partition key of the undecoded a1, and b2 waits behind b1 under another key.
func TestEventBehindABlockedPartitionKeyLeavesTheVersionAlone(t *testing.T) {
	t.Parallel()
	r := newRig(t, testdb.Create(t, testdb.PGX))
	var decodes atomic.Bool
	r.router.AddMiddleware(before(failsUntil(&decodes, "a1", decodeEntity)))
	r.handle(r.logged(), middleware.KeepOrder(byOrder), middleware.RejectStale(byOrder, byNumber), manualOnly)
	const key = ordering.PartitionKeyMetadata
	r.publish("orders",
		event("a1", key, "p", "number", "1"), event("b1", key, "p", "number", "1"), event("b2", key, "q", "number", "2"))
	decodes.Store(true)
	r.retryAll()
	r.await(0, "SELECT COUNT(*) FROM held_messages")
	r.wantOrder("a1 b1 b2")
}
