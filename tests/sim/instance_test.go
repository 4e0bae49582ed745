package sim_test

import (
	"context"
	"database/sql"
	"errors"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const (
	maxLatency = 4 * time.Millisecond
	maxStall   = 8 * time.Second
)

// instance stands for one process of the service. Goroutines cannot be killed, so a crashed instance is cut off from
// the database and the broker, and then shut down.
type instance struct {
	world      *world
	name       string
	subscriber *subscriber
	shutDown   context.CancelFunc

	running      atomic.Bool // the Router has started; faults spare the instance until then
	dead         atomic.Bool
	offlineUntil atomic.Int64 // Unix nanoseconds; the database is unreachable until then
}

// run is the main function of the service.
func (i *instance) run(ctx context.Context) (err error) {
	defer i.dead.Store(true)
	i.delay(ctx, "at start")
	db := sql.OpenDB(connector{i})
	defer func() { err = errors.Join(err, db.Close()) }()
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		return err
	}
	router := message.NewDefaultRouter(logger{instance: i})
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), i.world.scenario.service.options()...))
	router.AddMiddleware(i.decode)
	if i.world.scenario.service.batch {
		outbox := deduplicator.NewOutbox(store, publisher{i})
		router.AddPlugin(outbox.Plugin)
		router.AddConsumerHandler("stock", "events", i.subscriber, i.batchHandler(outbox))
	} else {
		router.AddHandler("stock", "events", i.subscriber, "outputs", publisher{i}, i.handle)
	}
	i.world.goroutines.Go(func() {
		select {
		case <-router.Running():
			i.running.Store(true)
		case <-ctx.Done():
		}
	})
	return router.Run(ctx)
}

func (i *instance) crash() {
	i.world.crashes.Add(1)
	i.dead.Store(true)
	i.shutDown()
}

func (i *instance) isCutOff() bool {
	return i.dead.Load() || time.Now().UnixNano() < i.offlineUntil.Load()
}

// suffers decides whether a fault happens now, and records it.
func (i *instance) suffers(fault, where string, probability float64) bool {
	spared := probability == 0 || !i.running.Load() || i.dead.Load() || i.world.isCalm()
	if spared || i.world.dice.roll(decision{i.name, fault, where}) >= probability {
		return false
	}
	i.world.history.add("FAULT", i.name, fault, where)
	return true
}

// delay is network latency. It lets the seed, rather than Go's scheduler, decide most races.
func (i *instance) delay(ctx context.Context, where string) {
	sleep(ctx, i.world.dice.upTo(maxLatency, decision{i.name, "latency", where}))
	i.maybeStall(ctx, where, transactionWeight)
}

func (i *instance) maybeStall(ctx context.Context, where string, weight float64) {
	if i.suffers("stall", where, weight*i.world.scenario.rates.stall) {
		sleep(ctx, i.world.dice.upTo(maxStall, decision{i.name, "length of stall", where}))
	}
}

func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}
