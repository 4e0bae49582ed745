package halffailure_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	routermiddleware "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

const (
	handlerName = "effects"
	workers     = 6
	connections = workers + 2
	groupSize   = 10

	timeout = 2 * time.Second
)

// instance is one process of the service: it shares only the database and the broker with the other one.
type instance struct {
	service *service
	name    string
	store   *deduplicator.Store
	outbox  *deduplicator.Outbox
	stop    func()

	// count runs a query on the instance's pool, outside the message's transaction.
	count func(ctx context.Context, query, arg string) (int, error)

	afterWrite atomic.Pointer[func(context.Context)]
	commits    atomic.Int64
	failures   atomic.Int64 // nacks, or the failed attempts of NewFailureHandling
}

func (s *service) start(name, dsn string, broker brokers.Broker) *instance {
	in := &instance{service: s, name: name}
	in.openStore(dsn)
	logger := s.log.With(watermill.LogFields{"instance": name})
	router := testdb.Must(message.NewRouter(message.RouterConfig{}, logger))(s.t)

	limit := timeout
	if s.has(longCall) {
		limit = time.Hour
	}
	if s.has(handlerTimeout) {
		broker.HandlerTimeout = limit
	}
	broker.CloseTimeout = 2 * timeout // An instance that stands aside waits this long for a commit without a response.
	if s.has(readme) {
		broker.WatermillPrefetch = 100
	}
	publisher := brokers.Open(broker.Publisher())(s.t)
	subscriber := testdb.Must(broker.Subscriber(s.topic))(s.t)
	if s.has(outboxOutputs) || s.isPlain() && s.has(returnedOutputs) {
		in.outbox = deduplicator.NewOutbox(in.store, publisher, deduplicator.OutboxLogger(logger))
		router.AddPlugin(in.outbox.Plugin)
	}

	var users []message.HandlerMiddleware
	if s.has(timeoutMiddleware) {
		users = append(users, routermiddleware.Timeout(limit))
	}
	if s.has(filtered) {
		users = append(users, in.filter)
	}
	if s.isPlain() {
		router.AddMiddleware(in.plainChain(publisher, subscriber, logger, users)...)
	} else {
		router.AddPlugin(middleware.Deduplicate(in.store, app.Key, in.options()...))
		router.AddMiddleware(users...)
	}

	if s.has(batch) {
		router.AddConsumerHandler(handlerName, s.topic, subscriber, middleware.Batch(in.handleBatch))
	} else {
		router.AddHandler(handlerName, s.topic, subscriber, s.outputTopic(), publisher, func(msg *message.Message) ([]*message.Message, error) {
			return in.handle(msg.Context(), msg)
		})
	}
	in.stop = routers.Run(s.t, router)
	return in
}

func (in *instance) openStore(dsn string) {
	s, t := in.service, in.service.t
	if s.has(pgxPool) {
		config := testdb.Must(pgxpool.ParseConfig(dsn))(t)
		config.MaxConns = connections
		pool := testdb.Must(pgxpool.NewWithConfig(t.Context(), config))(t)
		t.Cleanup(pool.Close)
		in.store = testdb.Must(pgxstore.Open(t.Context(), pool))(t)
		in.count = func(ctx context.Context, query, arg string) (n int, err error) {
			err = pool.QueryRow(ctx, in.bind(query), arg).Scan(&n)
			return n, err
		}
		return
	}
	driver := "pgx"
	if s.has(mariaDB) {
		driver = "mysql"
	} else if s.has(openDB) {
		driver = stores.OpenDB
	}
	store, closePool, err := stores.Open(t.Context(), driver, dsn, connections)
	testdb.NoError(t, err)
	t.Cleanup(closePool)
	in.store = store
	db := store.DB()
	in.count = func(ctx context.Context, query, arg string) (n int, err error) {
		err = db.QueryRowContext(ctx, in.bind(query), arg).Scan(&n)
		return n, err
	}
}

func (in *instance) bind(query string) string { return core.StoreOf(in.store).Database().Bind(query) }

// exec runs a statement in the transaction of ctx.
func (in *instance) exec(ctx context.Context, query string, args ...any) (err error) {
	if in.service.has(pgxPool) {
		_, err = pgxstore.Tx(ctx).Exec(ctx, in.bind(query), args...)
	} else {
		_, err = middleware.Tx(ctx).ExecContext(ctx, in.bind(query), args...)
	}
	return err
}

func (in *instance) options() []middleware.PluginOption {
	options := []middleware.PluginOption{middleware.Retry(middleware.RetryPolicy{
		ImmediateAttempts: 2, InitialBackoff: 200 * time.Millisecond, MaxBackoff: time.Second,
	})}
	s := in.service
	if s.has(concurrency, concurrentGroups) {
		options = append(options, middleware.Concurrency(workers))
	}
	if s.hasGroups() {
		options = append(options, middleware.Groups(groupSize))
	}
	if s.has(chained) {
		options = append(options, middleware.ChainTransactions())
	}
	if s.has(keepOrder) {
		options = append(options, middleware.KeepOrder(app.Entity))
	}
	if s.has(sequence) {
		options = append(options, middleware.Sequence(app.Entity, app.Number))
	}
	if !s.has(keepOrder, sequence) {
		options = append(options, middleware.AnyOrder())
	}
	return options
}

// filter drops noise, and events whose entity is unknown because its first event has been neither processed nor held.
// Every first event is sent first, so an event is lost if a verdict counts that was given ahead of its turn.
func (in *instance) filter(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		e, err := eventOf(msg)
		if err != nil || e.isNoise() {
			return nil, err
		}
		if e.number == 1 || in.service.isPlain() { // A poisoned first event comes last.
			return next(msg)
		}
		first := event{entity: e.entity, number: 1}
		known, err := in.count(msg.Context(), "SELECT COUNT(*) FROM processed_messages WHERE message_key = ?", first.key())
		if err != nil || known == 0 {
			return nil, err
		}
		return next(msg)
	}
}

func (in *instance) handleBatch(ctx context.Context, msgs []*message.Message) error {
	for _, msg := range msgs {
		if _, err := in.handle(ctx, msg); err != nil {
			return err
		}
	}
	return nil
}

// handle writes an event's effect. Its output has a new UUID in each attempt, which ties it to that transaction.
func (in *instance) handle(ctx context.Context, msg *message.Message) ([]*message.Message, error) {
	s := in.service
	e, err := eventOf(msg)
	if err != nil {
		return nil, err
	}
	if trap := s.noteCall(middleware.Tx(ctx), e); trap != nil {
		if swallowed, err := trap(ctx, in); swallowed || err != nil {
			return nil, err
		}
	}
	if err := s.noteChain(ctx); err != nil {
		return nil, err
	}
	output := message.NewMessage(watermill.NewUUID(), nil)
	output.Metadata.Set(ordering.PartitionKeyMetadata, e.entity)
	err = in.exec(ctx, "INSERT INTO effects (entity, number, in_order, output) VALUES (?, ?, ?, ?)",
		e.entity, e.number, in.promisesOrder(msg), output.UUID)
	if err != nil {
		return nil, fmt.Errorf("write the effect: %w", err)
	}
	middleware.AfterCommit(ctx, func() { in.commits.Add(1) })
	if afterWrite := in.afterWrite.Load(); afterWrite != nil {
		(*afterWrite)(ctx)
	}
	switch {
	case s.has(returnedOutputs):
		return []*message.Message{output}, nil
	case s.has(outboxOutputs):
		return nil, in.outbox.Publish(ctx, middleware.Tx(ctx), s.outputTopic(), output)
	}
	return nil, nil
}

// promisesOrder reports whether no later event can have overtaken a message. Without an ordering option, that is so
// unless it was held or poisoned, or is the duplicate of one that was poisoned.
func (in *instance) promisesOrder(msg *message.Message) bool {
	if in.service.isPlain() {
		return msg.Metadata.Get(routermiddleware.PoisonedHandlerKey) == "" && msg.Metadata.Get(resentMetadata) == ""
	}
	return in.service.isOrdered() || middleware.Attempt(msg.Context()) == 1
}
