package consumer

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
	"weak"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/membership"
	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
)

const (
	statusInterval    = time.Second
	readinessInterval = 2 * time.Second
	cleanInterval     = time.Minute
	idleCleanInterval = 16 * time.Minute // The limit while there is nothing to delete.

	// queryTimeout ends a background query on a connection that no longer answers.
	queryTimeout = 30 * time.Second
	cleanTimeout = 10 * time.Minute
)

// background is the work that is not driven by messages.
type background struct {
	sync.WaitGroup
	drained chan struct{}
}

// Wait must be called when no message is handled any more. It returns after the relay's last pass.
func (b *background) Wait() {
	close(b.drained)
	b.WaitGroup.Wait()
}

// startBackground starts the background work. It ends with ctx.
func (c *consumer) startBackground(ctx context.Context, controls chan<- core.Controls) *background {
	background := &background{drained: make(chan struct{})}
	every := func(interval time.Duration, do func()) {
		background.Go(func() {
			for async.Pause(ctx, interval) {
				do()
			}
		})
	}
	c.plugins.logStoreWarnings(c)
	started := make(chan struct{})
	background.Go(func() {
		outbox.RelayHandler(ctx, c.executor.Outbox, c.member, outbox.Lifecycle{
			AwaitStart: func() {
				routerbind.AwaitSubscriptions(ctx, c.router)
				c.routerStarted.Store(true)
				close(started)
			},
			AwaitEnd: func() {
				<-background.drained
				c.executor.Outbox.Wait()
			},
		})
	})
	if c.config.Execution.Store.Cleans() {
		background.Go(func() {
			<-started
			c.cleanWhileLeader(ctx)
		})
	}
	background.Go(func() {
		<-started
		c.watchOrphans(ctx)
	})
	every(statusInterval, func() { c.readControls(ctx, controls) })
	every(statusInterval, func() { // These need no connection, so they go on when the pool is exhausted.
		c.plugins.logStoreWarnings(c)
		c.yieldShards()
		c.checkQueue()
	})
	if c.traits.readiness != nil {
		every(readinessInterval, func() { c.checkReadiness(ctx) })
	}
	return background
}

// cleanWhileLeader deletes old keys as soon as the instance leads, because it may not live for a whole interval.
func (c *consumer) cleanWhileLeader(ctx context.Context) {
	// A partition can be truncated only for a while, and its keys are not counted as deleted.
	mayBackOff := !core.ConfigOf(c.config.Execution.Store.Store).Partitions
	for idlePause := cleanInterval; ctx.Err() == nil; {
		pause := statusInterval
		if c.member.IsLeader() {
			if wasIdle := c.clean(ctx); !wasIdle || !mayBackOff {
				idlePause = cleanInterval
			}
			pause, idlePause = idlePause, min(2*idlePause, idleCleanInterval)
		}
		async.Pause(ctx, pause)
	}
}

func (c *consumer) clean(ctx context.Context) (wasIdle bool) {
	bounded, cancel := context.WithTimeout(ctx, cleanTimeout)
	defer cancel()
	deleted, err := c.config.Execution.Store.Clean(bounded, c.executor.Route.Handler)
	isUnfinished := bounded.Err() != nil && deleted > 0
	if !isUnfinished && c.isWorthLogging(ctx, err) {
		c.config.Logger.Error("Can't delete old keys", err, c.fields())
	}
	return deleted == 0 && err == nil
}

func (c *consumer) readControls(ctx context.Context, updates chan<- core.Controls) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	role := membership.RoleOf(c.member)
	role.Attempt(membership.Querying)
	controls, err := c.config.Execution.Store.Controls(ctx, c.executor.Route.Handler)
	if err != nil {
		return // The last known controls stay in force.
	}
	role.Succeed(membership.Querying)
	select {
	case updates <- controls:
	case <-ctx.Done():
	}
}

// yieldShards leaves the shards to other instances while this one cannot reach its database.
func (c *consumer) yieldShards() {
	if c.reader == nil {
		return
	}
	unavailable := c.member.DatabaseUnavailable()
	if yielded, _ := c.reader.Aside(); unavailable && !yielded {
		c.config.Logger.Error("Instance stands aside: it can't reach its database", core.ErrUnavailable, c.fields())
	}
	c.reader.StandAside(unavailable)
}

// isWorthLogging reports whether the error of a background query is more than a shutdown, or than an outage that
// yieldShards logs.
func (c *consumer) isWorthLogging(ctx context.Context, err error) bool {
	return err != nil && ctx.Err() == nil && (c.reader == nil || !membership.IsOutage(ctx, c.member))
}

// checkReadiness tells held doctor why no messages arrive.
func (c *consumer) checkReadiness(ctx context.Context) {
	asked := time.Now()
	err := c.traits.readiness.Ready(ctx)
	if err != nil && ctx.Err() == nil {
		c.member.Waits(fmt.Errorf("its subscriber is not ready: %w", err), time.Since(asked)+2*readinessInterval)
	}
}

func (c *consumer) fields() watermill.LogFields {
	return watermill.LogFields{"handler": c.executor.Route.Handler}
}

const (
	// orphanDelay lets the other handlers of a deployment start before their rows count as orphaned.
	orphanDelay    = 5 * time.Second
	orphanInterval = time.Minute
)

// watchOrphans warns of rows that no instance will process, until ctx ends. Held doctor finds them by itself.
func (c *consumer) watchOrphans(ctx context.Context) {
	for pause := orphanDelay; async.Pause(ctx, pause); pause = orphanInterval {
		c.plugins.orphans.check(ctx, c.config)
	}
}

// orphanWatch is shared by the handlers of a Router, so that one of them checks in each interval.
type orphanWatch struct {
	mu sync.Mutex

	// The keys are weak, because a store can lead to the Router, whose state would then never be dropped.
	byStore map[weak.Pointer[core.Store]]*storeOrphans
}

type storeOrphans struct {
	checkedAt time.Time
	known     map[string]bool
}

func (w *orphanWatch) stateOf(store *core.Store) *storeOrphans {
	if w.byStore == nil {
		w.byStore = map[weak.Pointer[core.Store]]*storeOrphans{}
	}
	key := weak.Make(store)
	if w.byStore[key] == nil {
		w.byStore[key] = &storeOrphans{known: map[string]bool{}}
	}
	return w.byStore[key]
}

func (w *orphanWatch) check(ctx context.Context, config *Config) {
	if !w.mu.TryLock() { // Another handler is checking.
		return
	}
	defer w.mu.Unlock()
	store := config.Execution.Store
	state := w.stateOf(store.Store)
	if time.Since(state.checkedAt) < orphanInterval/2 {
		return
	}
	state.checkedAt = time.Now()
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	store.Retention().WarnOfUnusedHistory(ctx)
	warnings, _ := store.OrphanWarnings(ctx, state.known) // The heartbeats report an outage.
	for _, warning := range warnings {
		config.Logger.Error("Check the set-up", errors.New(warning), nil)
	}
}

const warnSharedQueue = "several instances consume one RabbitMQ queue that has no single active consumer, so KeepOrder " +
	"cannot keep the order: move to a queue with x-single-active-consumer, or to amqpshard.WithConsistentHash " +
	"(docs/brokers/watermill.md)"

// checkQueue warns if the handler's options need more than its queue offers.
func (c *consumer) checkQueue() {
	obstacle, scheduling := c.reader.Obstacle(), c.config.Scheduling
	if obstacle != nil && scheduling.Chains {
		c.executor.Warn("ChainTransactions has no effect: " + obstacle.Text)
	}
	if obstacle != nil && (scheduling.Concurrency > 1 || scheduling.MaxBatch > 1 && !scheduling.Chains) {
		c.executor.Warn("Concurrency, Groups and Batch get one message of a queue at a time: " + obstacle.Text)
	}

	// Sequence restores the order by itself.
	extractors := c.config.Execution.Extractors
	needsOrder := extractors.Entity != nil && extractors.Position == nil
	isShared := c.traits.sharedQueue || obstacle != nil && obstacle.Shared
	if !needsOrder || !isShared {
		return
	}
	if membership.SharesTopic(c.member) {
		c.executor.Warn(warnSharedQueue)
	} else {
		c.member.Retract(warnSharedQueue)
	}
}
