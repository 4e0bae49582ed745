//go:build unix

package tenants_test

import (
	"context"
	"encoding/json"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

func TestMain(m *testing.M) {
	child.Main(runInstance)
	m.Run()
}

// The lines that an instance reports.
const (
	started   = "started"
	cancelled = "cancelled attempts"
	answered  = "requests"
	misread   = "reads as a wrong tenant"
	poisoned  = "poisoned"
)

// instance is one process of a service with row-level security. It has a router for each broker, on one pool.
type instance struct {
	DSN      string
	Topic    string // It is also the name of the consumer group.
	Brokers  []brokers.Broker
	UsesHook bool // PrepareConn sets the tenant, instead of the guide's sample.

	db     *pgxstore.Pool
	outbox message.Publisher
	report func(line string)
	tried  sync.Map
}

func runInstance(settings []byte, report func(line string)) error {
	ctx, in := context.Background(), &instance{report: report}
	if err := json.Unmarshal(settings, in); err != nil {
		return err
	}
	config := must(pgxpool.ParseConfig(in.DSN))
	config.MaxConns = poolSize
	if in.UsesHook {
		config.PrepareConn = func(ctx context.Context, conn *pgx.Conn) (bool, error) {
			_, err := conn.Exec(ctx, "SELECT set_config('app.tenant', $1, false)", tenantOf(ctx))
			return err == nil, err
		}
	}
	pool := must(pgxpool.NewWithConfig(ctx, config))
	store := must(pgxstore.Open(ctx, pool))
	outbox := deduplicator.NewOutbox(store, discard{})
	in.db, in.outbox = pgxstore.JoinPool(pool), outbox.SharedPublisher()

	go func() { panic(outbox.Run(ctx)) }()
	for _, broker := range in.Brokers {
		router := in.newRouter(store, must(broker.Subscriber(in.Topic)), broker.String())
		go func() { panic(router.Run(ctx)) }()
		<-router.Running()
	}
	defer repeat(2*poolSize, in.request)()
	report(started)
	select {}
}

func (in *instance) newRouter(store *deduplicator.Store, subscriber message.Subscriber, name string) *message.Router {
	router, poison := message.NewDefaultRouter(nil), poisonReporter{report: in.report}
	router.AddMiddleware(cancellable)
	if in.UsesHook {
		entity := ordering.FromMetadata(ordering.PartitionKeyMetadata)
		router.AddMiddleware(
			tenantInContext,
			must(middleware.NewFailureHandling(store, poison, nil, "poison")),
			must(middleware.NewPartitioning(entity, middleware.Concurrency(16))),
			must(middleware.NewDeduplication(store, app.Key)),
		)
	} else {
		addSample(router, store, poison, nil, "poison")
	}
	router.AddConsumerHandler(name, in.Topic, subscriber, in.handle)
	return router
}

// poisonReporter stands for the poison queue, which no message should reach.
type poisonReporter struct {
	discard
	report func(line string)
}

func (p poisonReporter) Publish(string, ...*message.Message) error {
	p.report(poisoned)
	return nil
}

func (in *instance) handle(msg *message.Message) error {
	ctx, event := msg.Context(), msg.Metadata
	if err := in.read(ctx, in.db, event.Get("tenant")); err != nil {
		return err
	}
	if _, err := in.db.Exec(ctx, insertReservation, event.Get("order_id"), event.Get("event_id")); err != nil {
		return err
	}
	if _, isRetry := in.tried.LoadOrStore(event.Get("event_id"), true); !isRetry && event.Get("fault") == "cancel" {
		in.report(cancelled)
		return cancelAttempt(ctx)
	}
	return nil
}

// read looks up an order that every tenant has, and reports it unless exactly the tenant's own row is visible.
func (in *instance) read(ctx context.Context, db pgxDB, tenant string) error {
	owners, err := valueOf(db.QueryRow(ctx, "SELECT string_agg(tenant, ' ') FROM reservations WHERE order_id = 'first'"))
	if err == nil && owners != tenant {
		in.report(misread)
	}
	return err
}

// request occupies a connection for a while, and then publishes. Every fifth request has no tenant, and must see no row.
func (in *instance) request(turn int) {
	const duration = 100 * time.Millisecond
	tenant := ""
	if turn%5 != 0 {
		tenant = tenantName(turn / 2)
	}
	ctx := withTenant(context.Background(), tenant)
	err := pgx.BeginFunc(ctx, in.db, func(tx pgx.Tx) error {
		if !in.UsesHook && tenant != "" {
			if _, err := tx.Exec(ctx, "SELECT set_config('app.tenant', $1, true)", tenant); err != nil {
				return err
			}
		}
		time.Sleep(duration)
		return in.read(ctx, tx, tenant)
	})
	if err != nil || in.outbox.Publish("out", message.NewMessageWithContext(ctx, watermill.NewUUID(), nil)) != nil {
		// Requests fail during an outage, and must not spin.
		time.Sleep(duration)
		return
	}
	in.report(answered)
}
