package operate_test

import (
	"database/sql"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// patience is for what must happen.
const patience = 30 * time.Second

var (
	byID     = deduplicator.FromMetadata("event_id")
	byOrder  = ordering.FromMetadata("order_id")
	byNumber = ordering.VersionFromMetadata("number")
)

// rig is a service with one handler, which fails with what broken says.
type rig struct {
	*testing.T
	db     *sql.DB
	store  *deduplicator.Store
	broker *gochannel.GoChannel
	broken sync.Map // errors by event_id, or functions of the transaction that return one

	subscriber message.Subscriber // the broker, unless a test has another one
}

func must[V any](value V, err error) func(t testing.TB) V { return testdb.Must(value, err) }

var noError = testdb.NoError

// on runs a test on each kind of database.
func on(t *testing.T, test func(r *rig)) {
	t.Helper()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) { test(newRig(t, database.Open(t))) })
}

// onOne is [on] for a test whose statements other tests run on each dialect. The short form takes one kind of database.
func onOne(t *testing.T, test func(r *rig)) {
	t.Helper()
	onRow(t, need.RowOf(t), test)
}

// onRow is [onOne] for a row of a table. Consecutive rows take the kinds of database in turn.
func onRow(t *testing.T, row int, test func(r *rig)) {
	t.Helper()
	testdb.On(t, testdb.InTurn(row, testdb.Servers), func(t *testing.T, database *testdb.Database) {
		test(newRig(t, database.Open(t)))
	})
}

func onSQLite(t *testing.T) *rig { t.Helper(); return newRig(t, testdb.Open(t, testdb.SQLite)) }

func newRig(t *testing.T, db *sql.DB) *rig {
	t.Helper()
	r := &rig{T: t, db: db, broker: gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})}
	r.subscriber = r.broker
	r.store = teststore.Open(t, db)
	r.exec("CREATE TABLE effects (id varchar(100) NOT NULL)")
	return r
}

// run starts the service until the end of the test.
func (r *rig) run(opts ...middleware.PluginOption) {
	r.Helper()
	router := must(message.NewRouter(message.RouterConfig{}, watermill.NopLogger{}))(r)
	router.AddPlugin(middleware.Deduplicate(r.store, byID, append(opts, middleware.AnyOrder())...))
	router.AddConsumerHandler("stock", "orders", r.subscriber, func(msg *message.Message) error {
		id := msg.Metadata.Get("event_id")
		switch fault, _ := r.broken.Load(id); fault := fault.(type) {
		case error:
			return fault
		case func(*sql.Tx) error:
			return fault(middleware.Tx(msg.Context()))
		}
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO effects (id) VALUES ('"+id+"')")
		return err
	})
	routers.Run(r, router)
}

// publish sends events of an order, numbered from first, and returns when each is done or held.
func (r *rig) publish(order string, first int, ids ...string) {
	r.Helper()
	for i, id := range ids {
		msg := message.NewMessage(watermill.NewUUID(), []byte(`{"id": "`+id+`"}`))
		msg.Metadata = message.Metadata{"event_id": id, "order_id": order, "number": fmt.Sprint(first + i)}
		wait.Publish(r, r.broker, "orders", msg)
	}
}

func (r *rig) exec(query string) { r.Helper(); testdb.Exec(r, r.db, query) }

func (r *rig) count(query string) int { r.Helper(); return testdb.Count(r, r.db, query) }

// want checks what a query selects.
func (r *rig) want(want int, query string) { r.Helper(); testdb.Want(r, r.db, want, query) }

// await waits until a query selects want.
func (r *rig) await(want int, query string) { r.Helper(); testdb.Await(r, r.db, want, query) }

// id returns the id of an event that is held or was skipped.
func (r *rig) id(event string) int64 {
	r.Helper()
	return int64(r.count("SELECT id FROM held_messages WHERE message_key = '" + event + "' UNION SELECT id FROM skipped_messages WHERE message_key = '" + event + "'"))
}

// act does something with events, and checks how many it has changed.
func (r *rig) act(action operate.Action, want int, events ...string) {
	r.Helper()
	var f operate.Filter
	for _, event := range events {
		f.IDs = append(f.IDs, r.id(event))
	}
	plan, err := operate.Preview(r.Context(), r.store, action, f)
	if err != nil {
		r.Fatal(err)
	}
	changed := 0
	for left := 1; left > 0; { // one that the handler has at the moment is left alone
		var n int
		if n, left, err = operate.Do(r.Context(), r.store, plan, "ann", "because"); err != nil {
			break
		}
		changed += n
	}
	if changed != want || err != nil || plan.Count != want {
		r.Errorf("%s %v: %d changed and %d announced, want %d; error %v", action, events, changed, plan.Count, want, err)
	}
}

// refused checks that something can't be done with an event.
func (r *rig) refused(action operate.Action, event string) {
	r.Helper()
	plan, err := operate.Preview(r.Context(), r.store, action, operate.Filter{IDs: []int64{r.id(event)}})
	if err == nil {
		_, _, err = operate.Do(r.Context(), r.store, plan, "ann", "because")
	}
	if !errors.Is(err, operate.ErrRefused) {
		r.Errorf("%s %s: error %v, want %v", action, event, err, operate.ErrRefused)
	}
}
