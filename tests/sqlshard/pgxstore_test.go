package sqlshard_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
)

// A service that needs no server but PostgreSQL: the store, the outbox and the broker share one pool.
func TestSharesAPoolOfPgxstoreWithTheStore(t *testing.T) {
	t.Parallel()
	k := &kit{T: t, driver: testdb.PGX}
	k.db = pgxstore.OpenDB(*testdb.Must(pgx.ParseConfig(testdb.Create(t, testdb.PGX).DSN))(t))
	t.Cleanup(func() { _ = k.db.Close() })
	k.db.SetMaxOpenConns(20)
	k.exec("CREATE TABLE booked (position serial, id text)")
	store := testdb.Must(deduplicator.Open(t.Context(), k.db))(t)
	id, account := deduplicator.FromJSON("id"), deduplicator.FromJSON("account")
	config := sqlshard.Config{DB: k.db, Group: "bank", Shards: shards, Key: account}
	outbox := deduplicator.NewOutbox(store, k.publisher(config))

	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(outbox.Plugin, middleware.Deduplicate(store, id, middleware.KeepOrder(account)))
	router.AddConsumerHandler("book", topic, k.subscriber(config), func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(),
			"INSERT INTO booked (id) VALUES ($1::json->>'id')", string(msg.Payload))
		return err
	})
	routers.Run(t, router)

	for _, payment := range []string{"p1", "p2", "p1", "p3"} {
		tx := testdb.Must(k.db.BeginTx(t.Context(), nil))(t)
		msg := message.NewMessage(watermill.NewUUID(), []byte(`{"id":"`+payment+`","account":"a1"}`))
		require.NoError(t, outbox.Publish(t.Context(), tx, topic, msg))
		require.NoError(t, tx.Commit())
	}
	testdb.Await(t, k.db, 1, "SELECT COUNT(*) FROM booked WHERE id = 'p3'")
	var booked string
	require.NoError(t, k.db.QueryRowContext(t.Context(), "SELECT string_agg(id, ' ' ORDER BY position) FROM booked").Scan(&booked))
	require.Equal(t, "p1 p2 p3", booked)
}
