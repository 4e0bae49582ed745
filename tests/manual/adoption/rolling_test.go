package adoption_test

import (
	"context"
	"database/sql"
	"fmt"
	"strconv"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// A handler moves from the plain middlewares to the plugin and back. The instances compete for one RabbitMQ queue, so
// the two deliveries of an event usually meet in different kinds of instance.
func TestHandlerMovesBetweenMiddlewareAndPluginInARollingDeploy(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		d := newDeployment(t, database)
		running := d.start(d.addMiddlewares)
		d.sendRound()
		for _, protect := range []protection{d.addPlugin, d.addMiddlewares} {
			next, before := d.start(protect), running.applied.Load()
			for next.applied.Load() == 0 || running.applied.Load() == before {
				d.sendRound()
				d.settle()
			}
			d.sendRound()
			running.stop() // Messages are in flight.
			running = next
			d.sendRound()
			d.settle()
		}

		testdb.Want(t, d.db, d.round*ordersPerRound, "SELECT COUNT(*) FROM applied WHERE event LIKE 'new%'")
		testdb.Want(t, d.db, d.round*ordersPerRound, "SELECT COUNT(DISTINCT event) FROM applied")
		testdb.Want(t, d.db, 0, "SELECT COUNT(*) FROM held_messages")
	})
}

const ordersPerRound = 10

var (
	eventID      = deduplicator.FromMetadata("event_id")
	orderID      = ordering.FromMetadata("order_id")
	orderVersion = ordering.VersionFromMetadata("version")
)

// deployment is a service's database and queue.
type deployment struct {
	t         *testing.T
	database  *testdb.Database
	db        *sql.DB
	config    amqp.Config
	queue     string
	publisher *amqp.Publisher

	round   int
	settled int // The rounds that are known to be applied.
	keys    int // The distinct events that are sent.
}

func newDeployment(t *testing.T, database *testdb.Database) *deployment {
	d := &deployment{t: t, database: database, db: database.Open(t), queue: "rolling-" + watermill.NewShortUUID()}
	testdb.Exec(t, d.db, "CREATE TABLE applied (event varchar(40) NOT NULL)")
	d.config = amqp.NewDurableQueueConfig(services.Value(t, services.AMQP4))
	d.config.Publish.ConfirmDelivery = true
	d.publisher = testdb.Must(amqp.NewPublisher(d.config, watermill.NopLogger{}))(t)
	t.Cleanup(func() {
		testdb.Must(testdb.Must(d.publisher.Connection().Channel())(t).QueueDelete(d.queue, false, false, false))(t)
		require.NoError(t, d.publisher.Close())
	})
	return d
}

type protection func(*message.Router, *deduplicator.Store)

func (d *deployment) addMiddlewares(router *message.Router, store *deduplicator.Store) {
	logger := middleware.Logger(router.Logger())
	router.AddMiddleware(
		testdb.Must(middleware.NewDeduplication(store, eventID, logger))(d.t),
		testdb.Must(middleware.NewStaleRejection(store, orderID, orderVersion, logger))(d.t),
	)
}

func (d *deployment) addPlugin(router *message.Router, store *deduplicator.Store) {
	router.AddPlugin(middleware.Deduplicate(store, eventID, middleware.RejectStale(orderID, orderVersion)))
}

type instance struct {
	applied atomic.Int32
	stop    func()
}

func (d *deployment) start(protect protection) *instance {
	db := d.database.Open(d.t)
	store := testdb.Must(deduplicator.Open(context.WithoutCancel(d.t.Context()), db, teststore.Options(db)...))(d.t)
	router, i := message.NewDefaultRouter(logs.ToTest(d.t)), &instance{}
	protect(router, store)
	subscriber := testdb.Must(amqp.NewSubscriber(d.config, watermill.NopLogger{}))(d.t)
	router.AddConsumerHandler(handlerName, d.queue, subscriber, func(msg *message.Message) error {
		ctx := msg.Context()
		middleware.AfterCommit(ctx, func() { i.applied.Add(1) })
		_, err := middleware.Tx(ctx).ExecContext(ctx, core.StoreOf(store).Database().Bind("INSERT INTO applied VALUES (?)"), msg.Metadata["event_id"])
		return err
	})
	i.stop = routers.Run(d.t, router)
	return i
}

// sendRound publishes the first event of some new orders, most of them twice. For each order of a settled round it
// publishes an older event, which only the shared versions can drop, and the applied one with a higher version, which
// only the shared keys can.
//
// RabbitMQ delivers to two idle consumers in turn. If every event came twice, one instance could get all the second
// copies and never apply an event.
func (d *deployment) sendRound() {
	d.round++
	require.Less(d.t, d.round, 50, "one of the instances applies no events")
	for n := range ordersPerRound {
		order := fmt.Sprint(d.round, "/", n)
		d.send("new "+order, order, 2)
		if n%3 != 0 {
			d.send("new "+order, order, 2)
		}
		d.keys++
		if d.settled > 0 {
			old := fmt.Sprint(d.settled, "/", n)
			d.send("new "+old, old, 3)
			d.send("late "+order, old, 1)
			d.keys++
		}
	}
}

func (d *deployment) send(id, order string, version int) {
	msg := message.NewMessage(watermill.NewUUID(), []byte(id))
	msg.Metadata = message.Metadata{"event_id": id, "order_id": order, "version": strconv.Itoa(version)}
	require.NoError(d.t, d.publisher.Publish(d.queue, msg))
}

// settle waits until every event is applied or dropped.
func (d *deployment) settle() {
	testdb.Await(d.t, d.db, d.keys, "SELECT COUNT(*) FROM processed_messages")
	d.settled = d.round
}
