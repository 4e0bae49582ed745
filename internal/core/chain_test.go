package core_test

import (
	"context"
	"database/sql"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/access"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// chainRig drives a chain without the engine. Its store has a single slot, so one that is not returned stops the test.
type chainRig struct {
	*testing.T
	admin *sql.DB
	store *deduplicator.Store
	chain *core.Chain
}

func newChainRig(t *testing.T, limit time.Duration, configure ...func(*pgx.ConnConfig)) *chainRig {
	t.Helper()
	database := testdb.Create(t, testdb.PGX)
	config := testdb.Must(pgx.ParseConfig(database.DSN))(t)
	for _, change := range configure {
		change(config)
	}
	db := pgxstore.OpenDB(*config)
	t.Cleanup(func() { _ = db.Close() })
	r := &chainRig{T: t, admin: database.Open(t), store: open(t, db, deduplicator.MaxTransactions(1))}
	testdb.Exec(t, r.admin, "CREATE TABLE effects (key text UNIQUE DEFERRABLE INITIALLY DEFERRED, chained boolean)")
	r.chain = core.StoreOf(r.store).NewChain(limit)
	t.Cleanup(r.chain.Close)
	return r
}

func (r *chainRig) link(key string) *core.Link {
	return core.NewLink(r.Context(), core.Claim{Handler: "stock", Key: key})
}

func writeEffect(ctx context.Context, _ *core.Tx) error {
	claim, _ := core.ClaimFromContext(ctx)
	return access.Exec(ctx, "INSERT INTO effects VALUES ($1, ("+testdb.InChain+"))", claim.Key)
}

// process commits the effect of link's message, which must be new, and offers next to the chain.
func (r *chainRig) process(link, next *core.Link) {
	r.Helper()
	isNew, err := r.chain.Process(link, next, writeEffect)
	require.NoError(r, err)
	require.True(r, isNew)
}

// wantEffects takes the keys in order. Those that were opened by a commit have a plus.
func (r *chainRig) wantEffects(want string) {
	r.Helper()
	var effects, withoutKey string
	const query = `SELECT COALESCE(string_agg(key || CASE WHEN chained THEN '+' ELSE '' END, ' ' ORDER BY key), ''),
		COALESCE(string_agg(key, ' ') FILTER (WHERE key NOT IN (SELECT message_key FROM processed_messages)), '') FROM effects`
	require.NoError(r, r.admin.QueryRowContext(r.Context(), query).Scan(&effects, &withoutKey))
	require.Empty(r, withoutKey, "an effect is committed without its key")
	require.Equal(r, want, effects)
}

// claimElsewhere claims a key in a transaction that stays open. It waits for any other that has the key.
func (r *chainRig) claimElsewhere(key string) *sql.Tx {
	r.Helper()
	tx := testdb.Must(r.admin.BeginTx(r.Context(), nil))(r)
	r.Cleanup(func() { _ = tx.Rollback() })
	testdb.Must(tx.ExecContext(r.Context(), "SET LOCAL lock_timeout = '30s'"))(r)
	const claim = "INSERT INTO processed_messages (consumer_name, message_key, processed_at) VALUES ('stock', $1, now())"
	_, err := tx.ExecContext(r.Context(), claim, key)
	require.NoError(r, err, "an opening has kept its key")
	return tx
}

func (r *chainRig) wantSlotBack() {
	r.Helper()
	ctx, cancel := context.WithTimeout(r.Context(), 30*time.Second)
	defer cancel()
	_, err := core.StoreOf(r.store).Process(ctx, core.Claim{Handler: "other", Key: "z"}, nothing)
	require.NoError(r, err, "the chain has kept its slot")
}

func TestChainedOpeningDoesNotWaitForALock(t *testing.T) {
	t.Parallel()
	for name, lock := range map[string]string{"on its key": "", "on a table": "LOCK TABLE processed_messages"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newChainRig(t, time.Hour)
			a, b, c := r.link("a"), r.link("b"), r.link("c")
			other := r.claimElsewhere("b")
			giveUp := time.AfterFunc(20*time.Second, func() { _ = other.Rollback() })
			locked := make(chan error, 1)
			isNew, err := r.chain.Process(a, b, func(ctx context.Context, tx *core.Tx) error {
				go func() { // It queues behind this transaction, and so gets the lock between commit and opening.
					_, err := other.ExecContext(r.Context(), lock+";")
					locked <- err
				}()
				if lock != "" {
					testdb.Await(t, r.admin, 1, "SELECT COUNT(*) FROM pg_locks WHERE NOT granted AND relation = 'processed_messages'::regclass")
				}
				return writeEffect(ctx, tx)
			})
			// The store may give up on the commit's response first, and then finds the key.
			require.True(t, giveUp.Stop() && isNew, "an ack has waited for the next claim; error %v", err)
			require.NoError(t, errors.Join(err, wait.Receive(t, "the other transaction to get its lock", locked)))
			require.NoError(t, other.Rollback())
			r.process(b, c)
			r.process(c, nil)
			r.wantEffects("a b c+")
		})
	}
}

func TestChainedOpeningServesOnlyItsOwnMessage(t *testing.T) {
	t.Parallel()
	r := newChainRig(t, time.Hour)
	r.process(r.link("a"), r.link("b"))
	isNew, err := r.chain.Process(r.link("c"), nil, func(ctx context.Context, tx *core.Tx) error {
		claim, _ := core.ClaimFromContext(ctx)
		require.Equal(t, "c", claim.Key, "an effect is committed under another key")
		return writeEffect(ctx, tx)
	})
	require.NoError(t, err)
	require.True(t, isNew)
	r.wantEffects("a c")
	r.claimElsewhere("b")
}

func TestChainedDuplicateIsDropped(t *testing.T) {
	t.Parallel()
	r := newChainRig(t, time.Hour)
	duplicate, b := r.link("a"), r.link("b")
	r.process(r.link("a"), duplicate)
	isNew, err := r.chain.Process(duplicate, b, writeEffect)
	require.NoError(t, err)
	require.False(t, isNew)
	r.process(b, nil)
	r.wantEffects("a b")
}

func TestChainedCombinedClaimTellsANewMessageFromADuplicate(t *testing.T) {
	t.Parallel()
	if testdb.OnCitus() {
		t.Skip("Citus has no combined claim")
	}
	r := newChainRig(t, time.Hour)
	combined := core.StoreOf(r.store).NewCombinedClaim(core.ClaimParts{HoldCheck: true})
	link := func(key string) *core.Link {
		return core.NewLink(t.Context(), combined.Of(claimOf(key), heldstore.Waiter{Entity: "order"}, nil))
	}
	b, duplicate := link("b"), link("b")
	r.process(link("a"), b)
	r.process(b, duplicate)
	require.False(t, must(r.chain.Process(duplicate, nil, writeEffect))(t))
	r.wantEffects("a b+")
}

func TestChainedOpeningIsRolledBackAfterAFailedCommit(t *testing.T) {
	t.Parallel()
	for name, statement := range map[string]string{
		"a deferred constraint": "INSERT INTO effects VALUES ('twice'), ('twice')",
		"an ignored error":      "SELECT 1/0", // The COMMIT is then no error, so the opening runs.
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newChainRig(t, time.Hour)
			a := r.link("a")
			r.process(r.link("0"), a)
			_, err := r.chain.Process(a, r.link("b"), func(ctx context.Context, tx *core.Tx) error {
				_, _ = tx.ExecContext(ctx, statement)
				return nil
			})
			require.Error(t, err, "a message is done although its commit has failed")
			r.claimElsewhere("b")
			r.wantSlotBack()
			r.wantEffects("0")
		})
	}
}

func TestChainRollsBackAnOpeningThatIsNotUsedSoon(t *testing.T) {
	t.Parallel()
	r := newChainRig(t, 300*time.Millisecond)
	b, c := r.link("b"), r.link("c")
	r.process(r.link("a"), b)
	require.NoError(t, r.claimElsewhere("b").Rollback())
	r.wantSlotBack()
	r.process(b, nil)
	r.process(c, nil)
	r.wantEffects("a b c")
}

func TestChainReturnsItsSlotInTime(t *testing.T) {
	t.Parallel()
	const limit = 300 * time.Millisecond
	r := newChainRig(t, limit)
	link := r.link("0")
	for i := range 4 { // No opening waits, but together they exceed the limit.
		next := r.link(string(rune('1' + i)))
		_, err := r.chain.Process(link, next, func(ctx context.Context, tx *core.Tx) error {
			time.Sleep(limit / 2)
			return writeEffect(ctx, tx)
		})
		require.NoError(t, err)
		link = next
	}
	require.GreaterOrEqual(t, testdb.Count(t, r.admin, "SELECT COUNT(*) FROM effects WHERE NOT chained"), 2)
}

// halfOpenConn loses its server after one more request, and the server does not notice.
type halfOpenConn struct {
	net.Conn
	armed *atomic.Bool
	lost  atomic.Bool
}

func (c *halfOpenConn) Write(request []byte) (int, error) {
	if c.lost.Load() {
		return 0, net.ErrClosed
	}
	c.lost.Store(c.armed.Swap(false))
	return c.Conn.Write(request)
}

func (c *halfOpenConn) Read(response []byte) (int, error) {
	n, err := c.Conn.Read(response)
	if c.lost.Load() {
		return 0, net.ErrClosed
	}
	return n, err
}

func (c *halfOpenConn) Close() error {
	if c.lost.Load() {
		return nil
	}
	return c.Conn.Close()
}

func TestChainEndsTheSessionOfALostOpening(t *testing.T) {
	t.Parallel()
	var armed atomic.Bool
	r := newChainRig(t, time.Hour, func(config *pgx.ConnConfig) {
		config.DefaultQueryExecMode = pgx.QueryExecModeExec // The commit is then a single request.
		config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
			conn, err := new(net.Dialer).DialContext(ctx, network, address)
			if err != nil {
				return nil, err
			}
			t.Cleanup(func() { _ = conn.Close() })
			return &halfOpenConn{Conn: conn, armed: &armed}, nil
		}
	})
	r.process(r.link("0"), nil) // A connection's first commit of a statement may take a further request.
	b := r.link("b")
	isNew, err := r.chain.Process(r.link("a"), b, func(ctx context.Context, tx *core.Tx) error {
		defer armed.Store(true)
		return writeEffect(ctx, tx)
	})
	require.NoError(t, err)
	require.False(t, isNew, "the response was not lost")
	require.NoError(t, r.claimElsewhere("b").Rollback())
	r.process(b, nil)
	r.wantEffects("0 a b")
}
