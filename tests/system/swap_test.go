package system_test

import (
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// open returns a publisher, and the subscriber of a group that has the topic from now on.
type open func(t *testing.T, group, topic string) (message.Publisher, message.Subscriber)

func onBroker(name services.Name) open {
	return func(t *testing.T, group, topic string) (message.Publisher, message.Subscriber) {
		broker := brokers.Broker{Name: name, Value: services.Value(t, name)}
		publisher, subscriber := check(broker.Publisher())(t), check(broker.Subscriber(group+topic))(t)
		t.Cleanup(func() {
			_ = publisher.Close() // perhaps the router has closed it
			broker.Drop(t, topic, group+topic)
		})
		if err := subscriber.(message.SubscribeInitializer).SubscribeInitialize(topic); err != nil {
			t.Fatal(err)
		}
		return publisher, subscriber
	}
}

func onSQL(driver testdb.Driver) func(t *testing.T) open {
	return func(t *testing.T) open {
		db := testdb.Open(t, driver)
		db.SetMaxOpenConns(20)
		return func(t *testing.T, group, topic string) (message.Publisher, message.Subscriber) {
			config := sqlshard.Config{DB: db, Group: group, Shards: brokers.Shards}
			publisher, subscriber := check(sqlshard.NewPublisher(config, nil))(t), check(sqlshard.NewSubscriber(config, nil))(t)
			if err := subscriber.SubscribeInitialize(topic); err != nil {
				t.Fatal(err)
			}
			return publisher, subscriber
		}
	}
}

// C5: the same handlers do the same on every broker and every database.
func TestSwap(t *testing.T) {
	t.Parallel()
	for name, connect := range map[string]func(t *testing.T) open{
		"kafka":      func(*testing.T) open { return onBroker(services.Kafka) },
		"rabbitmq 3": func(*testing.T) open { return onBroker(services.AMQP) },
		"rabbitmq 4": func(*testing.T) open { return onBroker(services.AMQP4) },
		"postgres":   onSQL(testdb.PGX),
		"mariadb":    onSQL(testdb.MySQL),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T, database *testdb.Database) { shop(t, connect(t), database) })
		})
	}
}

// shop has a handler whose outputs another one reads.
func shop(t *testing.T, open open, database *testdb.Database) {
	db, suffix := database.Open(t), watermill.NewShortUUID()
	store := teststore.Open(t, db)
	exec := func(statement string) error { _, err := db.ExecContext(t.Context(), statement); return err }
	if err := exec("CREATE TABLE effects (handler varchar(20) NOT NULL, id varchar(40) NOT NULL)"); err != nil {
		t.Fatal(err)
	}
	write := func(handler string, msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO effects (handler, id) VALUES ('"+handler+"', '"+msg.Metadata.Get("event_id")+"')")
		return err
	}

	orders, reserved := "orders-"+suffix, "reserved-"+suffix
	publisher, orderSubscriber := open(t, "stock", orders)
	_, reservedSubscriber := open(t, "ledger", reserved)
	router := check(message.NewRouter(message.RouterConfig{}, watermill.NopLogger{}))(t)
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("event_id"),
		middleware.RejectStale(ordering.FromMetadata("entity"), ordering.VersionFromMetadata("number"))))
	router.AddHandler("stock", orders, orderSubscriber, reserved, publisher, func(msg *message.Message) ([]*message.Message, error) {
		return []*message.Message{msg.Copy()}, write("stock", msg)
	})
	router.AddConsumerHandler("ledger", reserved, reservedSubscriber, func(msg *message.Message) error { return write("ledger", msg) })
	routers.Run(t, router)

	for _, number := range []int{1, 2, 2, 4, 3, 4, 5} { // 2 and 4 come twice, 3 comes late
		for entity := range 5 {
			if err := publisher.Publish(orders, newEvent(fmt.Sprint("entity-", entity), number)); err != nil {
				t.Fatal(err)
			}
		}
	}
	tr := &trial{T: t, db: db}
	tr.await("effects of 4 events of 5 entities in both handlers", func() error {
		if n := tr.count("SELECT COUNT(*) FROM effects"); n < 2*4*5 {
			return fmt.Errorf("there are %d", n)
		}
		return nil
	})
	if all, different := tr.count("SELECT COUNT(*) FROM effects"), tr.count("SELECT COUNT(*) FROM (SELECT DISTINCT handler, id FROM effects) d"); all != 40 || different != 40 {
		t.Errorf("%d effects, %d different ones, want 40", all, different)
	}
}
