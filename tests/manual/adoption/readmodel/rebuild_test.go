package readmodel_test

import (
	"database/sql"
	"fmt"
	"os"
	"regexp"
	"strconv"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

const orders = 5

var orderID = ordering.FromMetadata("order_id")

// projection is a service on the plain middlewares. Its table lists the versions that it has applied to each order.
type projection struct {
	*testing.T
	db                         *sql.DB
	url, topic, group, handler string
	options                    []deduplicator.Option
}

func (p *projection) connect(group string) (*broker.Publisher, *broker.Subscriber) {
	publisher, subscriber, err := broker.Open(p.url, broker.Config{
		Group: group, Key: orderID, Shards: 2, Topics: map[string][]string{p.topic: {p.group}},
	}, nil)
	require.NoError(p, err)
	p.Cleanup(func() { _, _ = publisher.Close(), subscriber.Close() })
	return publisher, subscriber
}

// publishHistory sends old events, among them a duplicate and a stale one for each order.
func (p *projection) publishHistory() {
	var events []*message.Message
	for _, version := range []string{"1", "1", "3", "2", "4"} {
		for order := range orders {
			event := message.NewMessage(fmt.Sprint(order, "-", version), []byte(version))
			event.Metadata = message.Metadata{"order_id": strconv.Itoa(order), "version": version}
			event.Metadata.Set(ordering.PublishedAtMetadata, time.Now().Add(-4*retention).Format(time.RFC3339))
			events = append(events, event)
		}
	}
	publisher, _ := p.connect("")
	require.NoError(p, publisher.Publish(p.topic, events...))
}

// catchUp runs the service until it has seen the whole history, and returns its rows.
func (p *projection) catchUp() (rows string) {
	publisher, subscriber := p.connect(p.topic) // The service's own group never changes.
	reader := testdb.Must(subscriber.ForGroup(p.group))(p)
	store := testdb.Must(deduplicator.Open(p.Context(), p.db, p.options...))(p)
	router := message.NewDefaultRouter(logs.ToTest(p))
	router.AddMiddleware(
		testdb.Must(middleware.NewFailureHandling(store, publisher, subscriber, p.topic+".poison"))(p),
		testdb.Must(middleware.NewPartitioning(orderID, middleware.Concurrency(4)))(p),
		testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID()))(p),
		testdb.Must(middleware.NewStaleRejection(store, orderID, ordering.VersionFromMetadata("version")))(p),
	)
	router.AddConsumerHandler(p.handler, p.topic, reader, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(),
			"INSERT INTO orders VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET versions = orders.versions || $2",
			msg.Metadata.Get("order_id"), string(msg.Payload))
		return err
	})
	stop := routers.Run(p, router)
	testdb.Await(p, p.db, 4*orders, "SELECT COUNT(*) FROM processed_messages WHERE consumer_name = '"+p.handler+"'")
	stop()
	const query = "SELECT COALESCE(string_agg(id || ':' || versions, ' ' ORDER BY id), '') FROM orders"
	require.NoError(p, p.db.QueryRowContext(p.Context(), query).Scan(&rows))
	return rows
}

// This follows docs/guides/read-models.md#rebuilding-a-table, with the statements that are printed there.
func TestRebuiltProjectionHasTheSameRows(t *testing.T) {
	t.Parallel()
	page := testdb.Must(os.ReadFile("../../../../docs/guides/read-models.md"))(t)
	printed := regexp.MustCompile("(?s)## Rebuilding a table.*?```sql(.*?)```").FindSubmatch(page)
	require.NotNil(t, printed)
	for name, c := range map[string]struct{ isKafka, hasRetention bool }{
		"RabbitMQ":               {},
		"Kafka":                  {isKafka: true},
		"Kafka with a retention": {isKafka: true, hasRetention: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, testdb.PGX)
			p := &projection{T: t, db: database.Open(t), topic: database.Name, group: database.Name, handler: "stock-status"}
			if c.isKafka {
				p.url = "kafka://" + testdb.Server(t, "TEST_KAFKA_BROKERS")
			} else {
				p.url = testdb.Server(t, "TEST_AMQP4_URL")
			}
			testdb.Exec(t, p.db, "CREATE TABLE orders (id text PRIMARY KEY, versions text)")
			p.publishHistory()
			before := p.catchUp()
			require.Equal(t, "0:134 1:134 2:134 3:134 4:134", before)

			testdb.Exec(t, p.db, string(printed[1]))
			testdb.Want(t, p.db, 0, "SELECT COUNT(*) FROM orders")
			if c.hasRetention {
				p.handler += "-2"
				p.options = []deduplicator.Option{deduplicator.Retention(retention), deduplicator.ReadHistory(p.handler, time.Now())}
			}
			if c.isKafka {
				p.group += "-2"
			} else {
				p.publishHistory()
			}
			require.Equal(t, before, p.catchUp())
		})
	}
}
