package querylayers_test

import (
	"context"
	"database/sql"
	"errors"
	"path/filepath"
	"strings"
	"testing"

	"entgo.io/ent/dialect"
	entsql "entgo.io/ent/dialect/sql"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jmoiron/sqlx"
	"github.com/jmoiron/sqlx/reflectx"
	"github.com/libtnb/sqlite"
	"github.com/uptrace/bun"
	"github.com/uptrace/bun/dialect/sqlitedialect"
	"gorm.io/gorm"
	_ "modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/examples/querylayers/ent"
	"github.com/watermillidempotent/watermill-idempotent/examples/querylayers/sqlc"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// The handlers in this file are the recipes that the manual recommended before JoinDB. They stay under test because users
// have copied them. Do not copy them into new code.

// What each query layer wrote is rolled back with a failed attempt, and committed once.
func TestLayersWriteInTheTransaction(t *testing.T) {
	t.Parallel()
	for name, layer := range map[string]func(db *sql.DB) message.NoPublishHandlerFunc{
		"sqlc": func(*sql.DB) message.NoPublishHandlerFunc { return withSQLC },
		"sqlx": func(*sql.DB) message.NoPublishHandlerFunc { return withSQLX },
		"bun":  withBun,
		"ent":  func(*sql.DB) message.NoPublishHandlerFunc { return withEnt },
		"gorm": func(db *sql.DB) message.NoPublishHandlerFunc {
			g, err := gorm.Open(sqlite.Dialector{Conn: db})
			check(t, err)
			return withGORM(g)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db, err := sql.Open("sqlite", "file:"+filepath.Join(t.TempDir(), "shop.db")+"?_pragma=busy_timeout(1000)&_pragma=journal_mode(WAL)")
			check(t, err)
			t.Cleanup(func() { check(t, db.Close()) })
			_, err = db.ExecContext(t.Context(), "CREATE TABLE stocks (product text PRIMARY KEY, quantity integer); INSERT INTO stocks VALUES ('apple', 10)")
			check(t, err)
			store, err := deduplicator.Open(t.Context(), db)
			check(t, err)

			broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
			router := message.NewDefaultRouter(watermill.NopLogger{})
			router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID()))
			write, calls := layer(db), 0
			router.AddConsumerHandler("stock", "sales", broker, func(msg *message.Message) error {
				if calls++; calls == 1 {
					return errors.Join(write(msg), errors.New("fails after its write"))
				}
				return write(msg)
			})
			routers.Run(t, router)

			for range 2 {
				wait.Publish(t, broker, "sales", message.NewMessage("1", []byte("apple")))
			}
			var quantity int
			check(t, db.QueryRowContext(t.Context(), "SELECT quantity FROM stocks").Scan(&quantity))
			if quantity != 9 || calls != 2 {
				t.Errorf("%d apples after %d calls, want 9 after 2", quantity, calls)
			}
		})
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Error(err)
	}
}

// withSQLC uses code that sqlc generates.
func withSQLC(msg *message.Message) error {
	return sqlc.New(middleware.Tx(msg.Context())).TakeStock(msg.Context(), string(msg.Payload))
}

// withSQLX uses sqlx. Its Tx needs a mapper, or it panics. It does not know its driver, so named
// queries and Rebind keep "?".
func withSQLX(msg *message.Message) error {
	tx := &sqlx.Tx{Tx: middleware.Tx(msg.Context()), Mapper: reflectx.NewMapperFunc("db", strings.ToLower)}
	_, err := tx.NamedExecContext(msg.Context(), "UPDATE stocks SET quantity = quantity - 1 WHERE product = :product",
		map[string]any{"product": string(msg.Payload)})
	return err
}

// withGORM uses GORM. db is what gorm.Open returned. Leave Context out, and the assignment changes
// db itself, for all handlers.
func withGORM(db *gorm.DB) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		tx := db.Session(&gorm.Session{NewDB: true, Context: msg.Context(), SkipDefaultTransaction: true})
		tx.Statement.ConnPool = middleware.Tx(msg.Context())
		return tx.Table("stocks").Where("product = ?", string(msg.Payload)).Update("quantity", gorm.Expr("quantity - 1")).Error
	}
}

// withBun uses Bun.
func withBun(pool *sql.DB) message.NoPublishHandlerFunc {
	db := bun.NewDB(pool, sqlitedialect.New())
	return func(msg *message.Message) error {
		_, err := db.NewUpdate().Conn(middleware.Tx(msg.Context())).Table("stocks").
			Set("quantity = quantity - 1").Where("product = ?", string(msg.Payload)).Exec(msg.Context())
		return err
	}
}

// withEnt uses Ent. Don't call client.Tx in a handler: its Rollback does nothing.
func withEnt(msg *message.Message) error {
	driver := entsql.NewDriver(dialect.SQLite, entsql.Conn{ExecQuerier: middleware.Tx(msg.Context())})
	client := ent.NewClient(ent.Driver(entDriver{driver}))
	return client.Stock.UpdateOneID(string(msg.Payload)).AddQuantity(-1).Exec(msg.Context())
}

// entDriver is in a transaction already where Ent wants one for several statements. Without
// it Ent panics.
type entDriver struct{ *entsql.Driver }

func (d entDriver) Tx(context.Context) (dialect.Tx, error) { return dialect.NopTx(d), nil }
