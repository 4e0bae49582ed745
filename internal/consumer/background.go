package consumer

import (
	"context"
	"fmt"
	"sync"
	"time"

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
		outbox.RelayHandler(ctx, c.executor.Outbox, c.executor.Member, outbox.Lifecycle{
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
		if c.executor.Member.IsLeader() {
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
	if err != nil && ctx.Err() == nil && !isUnfinished {
		c.config.Logger.Error("Can't delete old keys", err, c.fields())
	}
	return deleted == 0 && err == nil
}

func (c *consumer) readControls(ctx context.Context, updates chan<- core.Controls) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	role := membership.RoleOf(c.executor.Member)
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
	unavailable := c.executor.Member.DatabaseUnavailable()
	if yielded, _ := c.reader.Aside(); unavailable && !yielded {
		c.config.Logger.Error("Instance stands aside: it can't reach its database", core.ErrUnavailable, c.fields())
	}
	c.reader.StandAside(unavailable)
}

// checkReadiness tells held doctor why no messages arrive.
func (c *consumer) checkReadiness(ctx context.Context) {
	asked := time.Now()
	err := c.traits.readiness.Ready(ctx)
	if err != nil && ctx.Err() == nil {
		c.executor.Member.Waits(fmt.Errorf("its subscriber is not ready: %w", err), time.Since(asked)+2*readinessInterval)
	}
}

func (c *consumer) fields() watermill.LogFields {
	return watermill.LogFields{"handler": c.executor.Route.Handler}
}
