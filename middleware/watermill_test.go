package middleware_test

import (
	"errors"
	"sync/atomic"
	"testing"
	"time"

	watermillsql "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/components/fanin"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// effectAndFail writes each time, and fails after the first time.
func effectAndFail() message.NoPublishHandlerFunc {
	var calls atomic.Int64
	return func(msg *message.Message) error {
		if err := effect(msg); err != nil || calls.Add(1) > 1 {
			return err
		}
		return errors.New("fails after its write")
	}
}

// An event that comes from two topics of Watermill's FanIn has one effect.
func TestFanIn(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	r.handle(effectAndFail())
	merge := must(fanin.NewFanIn(r.broker, r.broker, fanin.Config{SourceTopics: []string{"web", "shops"}, TargetTopic: "orders"}, logs.ToTest(t)))(t)
	routers.Run(t, merge)
	r.publish("web", event("1"), event("2"))
	r.publish("shops", event("1"))
	r.want(2, "SELECT COUNT(*) FROM effects")
}

// watermill-sql keeps its messages in the database in which their effects are.
func TestWatermillSQL(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		r := newRig(t, database)
		var schema watermillsql.SchemaAdapter = watermillsql.DefaultMySQLSchema{}
		var offsets watermillsql.OffsetsAdapter = watermillsql.DefaultMySQLOffsetsAdapter{}
		if database.Driver.Dialect == sqldb.PostgreSQL {
			schema, offsets = watermillsql.DefaultPostgreSQLSchema{}, watermillsql.DefaultPostgreSQLOffsetsAdapter{}
		}
		pub := must(watermillsql.NewPublisher(r.db, watermillsql.PublisherConfig{SchemaAdapter: schema, AutoInitializeSchema: true}, logs.ToTest(t)))(t)
		sub := must(watermillsql.NewSubscriber(r.db, watermillsql.SubscriberConfig{
			SchemaAdapter: schema, OffsetsAdapter: offsets, InitializeSchema: true, PollInterval: 10 * time.Millisecond,
		}, logs.ToTest(t)))(t)
		r.router.AddPlugin(deduplicate(r.store, byID))
		r.router.AddConsumerHandler("stock", "orders", sub, effectAndFail())
		r.run(r.router)
		noError(t, pub.Publish("orders", event("1"), event("1"), event("2")))
		r.await(1, "SELECT COUNT(*) FROM effects WHERE id = '2'") // the last of them
		r.want(2, "SELECT COUNT(*) FROM effects")
	})
}
