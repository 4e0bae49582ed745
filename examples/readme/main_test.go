package main

import (
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware/handlertest"
)

func TestServiceKeepsTheRules(t *testing.T) {
	db, pubSub := openTestDB(t), gochannel.NewGoChannel(gochannel.Config{}, nil)
	handlertest.TestRouter(t, newRouter(db, pubSub, pubSub), handlertest.RouterTest{
		Handler:  "stock-status",
		Versions: 3, // events for each order
		Publish: func(order, version int) error {
			return pubSub.Publish("orders", newEvent(order, version))
		},
		Rows: func(order int) string {
			return query(t, db, "SELECT status FROM orders WHERE id = $1", fmt.Sprint(order))
		},
	})
	// Stale rejection alone would drop these duplicates too.
	require.NotEqual(t, "0", query(t, db, "SELECT COUNT(*) FROM processed_messages"), "NewDeduplication is missing")
}

func newEvent(order, version int) *message.Message {
	id, status := fmt.Sprint(order), []string{"placed", "paid", "shipped"}[version-1]
	msg := message.NewMessage(watermill.NewUUID(), fmt.Appendf(nil, `{"ID": %q, "Status": %q}`, id, status))
	msg.Metadata = message.Metadata{"event_id": id + "/" + status, "order_id": id, "version": fmt.Sprint(version)}
	return msg
}

// query returns "" if there is no row.
func query(t *testing.T, db *sql.DB, statement string, args ...any) (value string) {
	if err := db.QueryRow(statement, args...).Scan(&value); !errors.Is(err, sql.ErrNoRows) {
		require.NoError(t, err)
	}
	return value
}

// openTestDB gives a test its own schema, with the service's tables.
func openTestDB(t *testing.T) *sql.DB {
	dsn, schema := os.Getenv("TEST_POSTGRES_DSN"), "test_"+rand.Text()
	if dsn == "" && os.Getenv("CI") == "" && os.Getenv("TEST_REQUIRE_SERVERS") == "" {
		t.Skip("set TEST_POSTGRES_DSN")
	}
	require.NotEmpty(t, dsn, "set TEST_POSTGRES_DSN")
	config := must(pgx.ParseConfig(dsn))
	config.RuntimeParams["search_path"] = schema
	db := pgxstore.OpenDB(*config)
	db.SetMaxOpenConns(20)
	must(db.Exec("CREATE SCHEMA " + schema))
	t.Cleanup(func() {
		must(db.Exec("DROP SCHEMA " + schema + " CASCADE"))
		require.NoError(t, db.Close())
	})
	must(db.Exec("CREATE TABLE orders (id text PRIMARY KEY, status text)"))
	return db
}
