package middleware_test

import (
	"errors"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// While old instances with a table of keys of their own still run, a message
// that one of them has handled is a copy for the new ones, and the other way round. Then the
// keys are taken over.
func TestTakeoverFromATableOfKeys(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.exec("CREATE TABLE my_keys (id varchar(100) PRIMARY KEY)")
		insert := "INSERT INTO my_keys (id) VALUES ('@') ON CONFLICT DO NOTHING"
		if core.StoreOf(r.store).Database().Dialect == sqldb.MySQL {
			insert = "INSERT IGNORE INTO my_keys (id) VALUES ('@')"
		}
		claim := func(id string) string { return strings.ReplaceAll(insert, "@", id) }

		old := newRouter(t)
		oldBroker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
		old.AddConsumerHandler("stock", "orders", oldBroker, func(msg *message.Message) error {
			tx, err := r.db.Begin()
			if err != nil {
				return err
			}
			defer tx.Rollback()
			id := msg.Metadata.Get("event_id")
			if err := ordering.RequireApplied(tx.Exec(claim(id))); err != nil {
				if errors.Is(err, ordering.ErrStale) {
					return nil
				}
				return err
			}
			if _, err := tx.Exec("INSERT INTO effects (id, n) VALUES ('" + id + "', 1)"); err != nil {
				return err
			}
			return tx.Commit()
		})
		stopOld := r.run(old)

		stopNew := r.handle(func(msg *message.Message) error {
			if err := ordering.RequireApplied(middleware.Tx(msg.Context()).Exec(claim(msg.Metadata.Get("event_id")))); err != nil {
				return err
			}
			return effect(msg)
		})
		toOld := func(id string) {
			wait.Publish(t, oldBroker, "orders", event(id))
		}
		toOld("1")
		r.publish("orders", event("1"), event("2"))
		toOld("2")
		toOld("3")
		stopOld()
		stopNew()

		takeOver := "INSERT INTO processed_messages (consumer_name, message_key, processed_at) SELECT 'stock', id, CURRENT_TIMESTAMP FROM my_keys WHERE true ON CONFLICT DO NOTHING"
		if core.StoreOf(r.store).Database().Dialect == sqldb.MySQL {
			takeOver = "INSERT IGNORE INTO processed_messages (consumer_name, message_key, processed_at) SELECT 'stock', id, UTC_TIMESTAMP() FROM my_keys"
		}
		r.exec(takeOver)
		r.broker = gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
		last := newRouter(t)
		last.AddPlugin(deduplicate(r.store, byID))
		last.AddConsumerHandler("stock", "orders", r.broker, effect)
		r.run(last)
		r.publish("orders", event("1"), event("2"), event("3"), event("4"))
		if n := r.count("SELECT COUNT(*) FROM effects"); n != 4 || r.held() != "" {
			t.Errorf("%d effects, want 4; held for %q", n, r.held())
		}
	})
}
