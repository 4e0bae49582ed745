package middleware_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// On PostgreSQL, the deduplication's claim raises the version for a stale rejection that follows it directly. These tests
// call that the shortcut. Any middleware between the two turns it off.

// newShortcutRig returns a rig on a pool of pgxstore.
func newShortcutRig(t *testing.T) *plainRig {
	t.Helper()
	if testdb.OnCitus() {
		t.Skip("Citus has no combined claim")
	}
	return asPlain(newRigOn(t, openPipelined(t, testdb.Create(t, testdb.PGX))))
}

func (r *plainRig) staleRejectionBy(version ordering.VersionFunc) message.HandlerMiddleware {
	r.Helper()
	return must(middleware.NewStaleRejection(r.store, byOrder, version, middleware.Logger(r.log)))(r)
}

// hasTx reports whether msg is in a transaction. Looking for one in an extractor turns the shortcut off.
func hasTx(msg *message.Message) bool {
	_, has := sqldb.TxFromContext(msg.Context())
	return has
}

func TestEventHasTheSameFateWithAndWithoutTheShortcut(t *testing.T) {
	t.Parallel()
	if testdb.OnCitus() {
		t.Skip("Citus has no combined claim")
	}
	now := func(*message.Message) (time.Time, error) { return time.Now(), nil }
	for name, c := range map[string]struct {
		driver                     testdb.Driver
		mode                       string // of pgx, on a pool of pgxstore
		isPooled, hasRing, between bool
	}{
		"without the shortcut": {driver: testdb.PGX, mode: "cache_statement", between: true},
		"pgx":                  {driver: testdb.PGX},
		"cache_statement":      {driver: testdb.PGX, mode: "cache_statement"},
		"cache_describe":       {driver: testdb.PGX, mode: "cache_describe"},
		"describe_exec":        {driver: testdb.PGX, mode: "describe_exec"},
		"simple_protocol":      {driver: testdb.PGX, mode: "simple_protocol"},
		"exec, PgBouncer":      {driver: testdb.PGX, mode: "exec", isPooled: true},
		"Partitions":           {driver: testdb.PGX, mode: "cache_statement", hasRing: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, c.driver)
			if c.isPooled {
				database = database.ThroughPgBouncer(t)
			}
			db := database.Open(t)
			if c.mode != "" {
				db = openPipelined(t, database.With(t, "default_query_exec_mode", c.mode))
			}
			r := asPlain(&rig{T: t, db: db})
			r.exec("CREATE TABLE effects (id text, n integer)")
			if !c.hasRing {
				r.open(db)
			} else if r.count("SELECT current_setting('server_version_num')::int") >= 15_00_00 {
				r.open(db, deduplicator.Retention(time.Hour, now), deduplicator.Partitions())
			} else {
				t.Skip("Partitions needs PostgreSQL 15")
			}
			wantUsualFates(r, c.between)
		})
	}
}

// wantUsualFates delivers one event of each kind, all of one entity.
func wantUsualFates(r *plainRig, hasMiddlewareBetween bool) {
	var reads atomic.Int32
	middlewares := chain{r.deduplication()}
	if hasMiddlewareBetween {
		middlewares = append(middlewares, watermillmw.CorrelationID)
	}
	r.consume(func(msg *message.Message) error {
		noError(r, effect(msg))
		return map[string]error{"fails": errNotYet, "stale": ordering.ErrStale}[string(msg.Payload)]
	}, append(middlewares, r.staleRejectionBy(func(msg *message.Message) (int64, error) {
		reads.Add(1)
		return orderVersion(msg)
	}))...)

	const upper, lower = "0190C6F2-7B1A-7C3D-8E4F-0123456789AB", "0190c6f2-7b1a-7c3d-8e4f-0123456789ab"
	for i, c := range []struct {
		name, id, version, payload string
		err                        error
		effects, keys, stored      int
	}{
		{"new", "a", "5", "x", nil, 1, 1, 5},
		{"duplicate with a higher version", "a", "9", "x", nil, 1, 1, 5},
		{"duplicate with an unreadable version", "a", "?", "x", nil, 1, 1, 5},
		{"conflict", "a", "9", "y", deduplicator.ErrConflict, 1, 1, 5},
		{"older", "b", "4", "y", nil, 1, 2, 5},
		{"tie under another key", "c", "5", "x", ordering.ErrInvalidVersion, 1, 2, 5},
		{"unreadable version", "d", "?", "y", ordering.ErrInvalidVersion, 1, 2, 5},
		{"negative version", "d", "-1", "y", ordering.ErrInvalidVersion, 1, 2, 5},
		{"handler fails", "e", "6", "fails", errNotYet, 1, 2, 5},
		{"handler returns ErrStale", "f", "7", "stale", nil, 1, 3, 5},
		{"upper-case UUID", upper, "8", "z", nil, 2, 5, 8},
		{"its duplicate", upper, "9", "z", nil, 2, 5, 8},
		{"its other spelling", lower, "9", "z", deduplicator.ErrConflict, 2, 5, 8},
		{"newer", "g", "9", "z", nil, 3, 6, 9},
	} {
		msg := orderEvent{id: c.id, order: "a", version: c.version}.message()
		msg.Payload = []byte(c.payload)
		wantErrorIs(r, r.deliver(msg), c.err)
		const state = "%s: %d effects, %d keys, version %d"
		wantEqual(r, fmt.Sprintf(state, c.name, c.effects, c.keys, c.stored), fmt.Sprintf(state, c.name,
			r.count("SELECT COUNT(*) FROM effects"), r.count("SELECT COUNT(*) FROM processed_messages"),
			r.count("SELECT version FROM entity_versions")))
		if i == 1 { // A new event's version is read once, and only the shortcut reads that of a duplicate.
			wantEqual(r, map[bool]int32{true: 1, false: 2}[hasMiddlewareBetween], reads.Load())
		}
	}

	// The claim has left the stamp by which an event is recognized after its key has been deleted.
	r.exec("DELETE FROM processed_messages")
	replayed := orderEvent{id: "g", order: "a", version: "9"}.message()
	replayed.Payload = []byte("z")
	r.deliverAndWantAck(replayed)
	r.want(3, "SELECT COUNT(*) FROM effects")
}

func TestEventWaitsForALockedVersionOnItsConnectionAndADuplicateDoesNot(t *testing.T) {
	t.Parallel()
	r := newShortcutRig(t)
	r.consume(effect, r.deduplication(), r.staleRejection())
	r.deliverAndWantAck(orderEvent{id: "1", order: "a", version: "1"}.message())
	// A sequence survives a rollback. The two sequences count the attempts to raise the version, and keep the first
	// attempt's session.
	r.exec(`CREATE SEQUENCE raises; CREATE SEQUENCE first_session;
		CREATE FUNCTION note_raise() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
			IF nextval('raises') = 1 THEN PERFORM setval('first_session', pg_backend_pid()); END IF;
			RETURN NEW;
		END $$;
		CREATE TRIGGER note_raise BEFORE INSERT ON entity_versions FOR EACH ROW EXECUTE FUNCTION note_raise()`)
	other := must(r.db.BeginTx(t.Context(), nil))(t)
	var pid string
	noError(t, other.QueryRowContext(t.Context(), "SELECT pg_backend_pid() FROM entity_versions FOR UPDATE").Scan(&pid))
	r.deliverAndWantAck(orderEvent{id: "1", order: "a", version: "1"}.message())

	result := make(chan error, 1)
	go func() { result <- r.deliver(orderEvent{id: "2", order: "a", version: "2"}.message()) }()
	r.await(1, "SELECT COUNT(*) FROM pg_stat_activity WHERE query LIKE 'INSERT%entity_versions%' AND "+pid+" = ANY (pg_blocking_pids(pid))")
	noError(t, other.Rollback())
	noError(t, wait.Receive(t, "the result of event 2", result))
	r.want(2, "SELECT COUNT(*) FROM effects")
	r.want(2, "SELECT last_value FROM raises")
	r.want(1, "SELECT COUNT(*) FROM pg_stat_activity WHERE pid = (SELECT last_value FROM first_session)")
}

func TestVersionFunctionThatNeedsTheTransactionRunsInIt(t *testing.T) {
	t.Parallel()
	// Only the message's own transaction sees its key.
	const query = "WITH noted AS (INSERT INTO lookups VALUES (1)) SELECT COUNT(*) FROM processed_messages"
	for name, read := range map[string]func(ctx context.Context, r *plainRig, version *int64) error{
		"Tx": func(ctx context.Context, _ *plainRig, version *int64) error {
			return middleware.Tx(ctx).QueryRowContext(ctx, query).Scan(version)
		},
		"TxFrom": func(ctx context.Context, r *plainRig, version *int64) error {
			if tx, ok := middleware.TxFrom(ctx); ok {
				return tx.QueryRowContext(ctx, query).Scan(version)
			}
			return r.db.QueryRowContext(ctx, query).Scan(version)
		},
		"JoinDB": func(ctx context.Context, r *plainRig, version *int64) error {
			return middleware.JoinDB(r.db).QueryRowContext(ctx, query).Scan(version)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newShortcutRig(t)
			r.exec("CREATE TABLE lookups (n integer)")
			var calls, hooks atomic.Int32
			r.consume(effect, r.deduplication(), r.staleRejectionBy(func(msg *message.Message) (version int64, err error) {
				calls.Add(1)
				middleware.AfterCommit(msg.Context(), func() { hooks.Add(1) })
				err = read(msg.Context(), r, &version)
				return version, err
			}))
			for i, id := range []string{"a", "b", "c"} {
				r.deliverAndWantAck(orderEvent{id: id, order: "a"}.message())
				r.want(i+1, "SELECT version FROM entity_versions")
			}
			r.want(3, "SELECT COUNT(*) FROM effects")
			r.want(3, "SELECT COUNT(*) FROM lookups")
			wantEqual(t, 3, hooks.Load())
			wantEqual(t, 4, calls.Load()) // Only the first event's was tried early.
		})
	}
}

func TestHandlerSeesWhatTheVersionFunctionHasLeftOnTheMessage(t *testing.T) {
	t.Parallel()
	type noteKey struct{}
	for name, c := range map[string]struct {
		leave   func(*message.Message)
		isThere func(*message.Message) bool
	}{
		"metadata": {
			func(msg *message.Message) { msg.Metadata.Set("note", "read") },
			func(msg *message.Message) bool { return msg.Metadata.Get("note") == "read" },
		},
		"context": {
			func(msg *message.Message) { msg.SetContext(context.WithValue(msg.Context(), noteKey{}, "read")) },
			func(msg *message.Message) bool { return msg.Context().Value(noteKey{}) == "read" },
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newShortcutRig(t)
			var runs atomic.Int32
			r.consume(func(msg *message.Message) error {
				wantEqual(t, true, c.isThere(msg))
				if runs.Add(1) == 1 {
					return &pgconn.PgError{Code: "40001"} // The store runs the handler again, on another copy.
				}
				return effect(msg)
			}, r.deduplication(), r.staleRejectionBy(func(msg *message.Message) (int64, error) {
				c.leave(msg)
				return orderVersion(msg)
			}))
			r.deliverAndWantAck(orderEvent{id: "1", order: "a", version: "1"}.message())
			wantEqual(t, 2, runs.Load())
			r.want(1, "SELECT COUNT(*) FROM effects")
		})
	}
}

func TestVersionFunctionThatOutlastsTheTimeoutIsThenCalledInTheTransaction(t *testing.T) {
	t.Parallel()
	r := newShortcutRig(t)
	var calls atomic.Int32
	ctx, expire := context.WithCancelCause(t.Context())
	defer expire(nil)
	r.consume(effect, r.deduplication(), r.staleRejectionBy(func(msg *message.Message) (int64, error) {
		if calls.Add(1) == 1 {
			expire(context.DeadlineExceeded)
		} else {
			wantEqual(t, true, hasTx(msg))
		}
		return orderVersion(msg)
	}))
	slow := orderEvent{id: "1", order: "a", version: "1"}.message()
	slow.SetContext(ctx)
	wantErrorText(t, r.deliver(slow), "interrupted")
	r.deliverAndWantAck(orderEvent{id: "1", order: "a", version: "1"}.message())
	r.want(1, "SELECT COUNT(*) FROM effects")
}

func TestClaimRaisesNoVersionForAHandlerThatStaleRejectionExcepts(t *testing.T) {
	t.Parallel()
	r := newShortcutRig(t)
	r.consume(effect, r.deduplication(), r.staleRejection(middleware.ExceptHandlers("stock")))
	r.deliverAndWantAck(orderEvent{id: "1", order: "a", version: "1"}.message())
	r.want(1, "SELECT COUNT(*) FROM effects")
	r.want(0, "SELECT COUNT(*) FROM entity_versions")
}
