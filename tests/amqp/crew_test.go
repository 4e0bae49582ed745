package amqp_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/load"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

const shards = 16

// work is what an instance does: it writes each event to a table.
type work struct {
	URLs       []string
	Topic, DSN string
	Handlers   []string // of package load; each is a group
}

func (w work) config(group string) amqpshard.Config {
	return amqpshard.Config{URLs: w.URLs, Group: group, Shards: shards, Key: ordering.FromMetadata("entity"), PublishTimeout: 10 * time.Second}
}

// runInstance is the process. It reports the entity of each event that it handles.
func runInstance(settings []byte, report func(string)) error {
	var w work
	if err := json.Unmarshal(settings, &w); err != nil {
		return err
	}
	db, err := sql.Open("pgx", w.DSN)
	if err != nil {
		return err
	}
	db.SetMaxOpenConns(10)
	db.SetMaxIdleConns(10)
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		return err
	}
	for ctx.Err() == nil { // as a supervisor would start it again
		err = w.run(ctx, store, report)
		fmt.Fprintln(os.Stderr, "ended:", err)
	}
	return ctx.Err()
}

func (w work) run(ctx context.Context, store *deduplicator.Store, report func(string)) error {
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddMiddleware(func(h message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			if message.HandlerNameFromCtx(msg.Context()) == w.Handlers[0] {
				report(msg.Metadata.Get("entity")) // before its transaction, which may wait for that of an instance that stands still
			}
			return h(msg)
		}
	})
	for _, handler := range w.Handlers {
		subscriber, err := amqpshard.NewSubscriber(w.config(handler), watermill.NewStdLoggerWithOut(os.Stderr, false, false))
		if err != nil {
			return err
		}
		load.Handle(router, store, handler, w.Topic, subscriber)
	}
	return router.Run(ctx)
}

// crew is a group of instances under load.
type crew struct {
	*load.Load
	work
	server    *proxy.Proxy // before the instances' database
	instances map[string]*child.Process

	mu   sync.Mutex // guards seen
	seen [shards]sight
}

// sight is which instance was seen last to handle an event of a shard.
type sight struct {
	instance string
	at       time.Time
}

// newCrew publishes events until finish.
func newCrew(t *testing.T, urls []string, entities int, handlers ...string) *crew {
	t.Helper()
	database := testdb.Create(t, testdb.PGX)
	c := &crew{instances: map[string]*child.Process{}, work: work{URLs: urls, Topic: "crew." + watermill.NewShortUUID(), Handlers: handlers}}
	c.DSN = database.Through(t, func(upstream string) string {
		c.server = proxy.New(t, upstream)
		return c.server.Address
	}).DSN
	for _, handler := range handlers {
		subscriber, err := amqpshard.NewSubscriber(c.config(handler), nil)
		require.NoError(t, err)
		require.NoError(t, subscriber.SubscribeInitialize(c.Topic))
	}
	publisher, err := amqpshard.NewPublisher(c.config(""), nil)
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, publisher.Close())
		for name, instance := range c.instances {
			instance.Kill()
			t.Logf("log of instance %s:\n%s", name, instance.Stderr()) // only a test that has failed leaves one
		}
	})
	c.Load = load.Start(t, database.Open(t), entities, publisher, c.Topic, handlers...)
	return c
}

func (c *crew) start(name string) {
	c.instances[name] = child.Spawn(c.T, c.work, func(entity string) {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.seen[ordering.Shard(entity, shards)] = sight{name, time.Now()}
	})
}

// balanced waits until the instances have all shards, and as many as one another or one more.
func (c *crew) balanced(after string, instances ...string) {
	c.Helper()
	began, has := time.Now(), map[string]int{}
	balanced := func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		clear(has)
		for _, shard := range c.seen {
			if shard.at.After(began) {
				has[shard.instance]++
			}
		}
		all := 0
		for _, instance := range instances {
			n := has[instance]
			all += n
			if n < shards/len(instances) || n > (shards+len(instances)-1)/len(instances) {
				return false
			}
		}
		return all == shards
	}
	for !balanced() {
		require.Less(c, time.Since(began), 2*timeout, "%s: the instances have %v shards", after, has)
		time.Sleep(10 * time.Millisecond)
	}
	c.Logf("%s: shards were balanced after %v", after, time.Since(began).Round(100*time.Millisecond))
}

// finish checks the effects, and ends the instances.
func (c *crew) finish(least int) {
	c.Helper()
	c.Finish(least)
	for name, instance := range c.instances {
		instance.Terminate()
		delete(c.instances, name)
	}
}
