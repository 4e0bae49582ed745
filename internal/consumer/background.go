package consumer

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	statusInterval    = time.Second
	readinessInterval = 2 * time.Second
	cleanInterval     = time.Minute

	// queryTimeout ends a background query on a connection that no longer answers.
	queryTimeout = 30 * time.Second
)

// startBackground starts the work that is not driven by messages. It ends with ctx.
func (c *consumer) startBackground(ctx context.Context, controls chan<- core.Controls) *sync.WaitGroup {
	var background sync.WaitGroup
	every := func(interval time.Duration, do func()) {
		background.Go(func() {
			for sqldb.Pause(ctx, interval) {
				do()
			}
		})
	}
	c.plugins.logStoreWarnings(c)
	background.Go(func() {
		c.executor.Outbox.Relay(ctx, c.executor.Member, func() {
			routerbind.AwaitSubscriptions(ctx, c.router)
			c.routerStarted.Store(true)
		})
	})
	every(cleanInterval, func() { c.clean(ctx) })
	every(statusInterval, func() { c.readControls(ctx, controls) })
	every(statusInterval, func() { // These need no connection, so they go on when the pool is exhausted.
		c.plugins.logStoreWarnings(c)
		c.yieldShards()
		c.checkQueue()
	})
	if c.traits.readiness != nil {
		every(readinessInterval, func() { c.checkReadiness(ctx) })
	}
	return &background
}

func (c *consumer) clean(ctx context.Context) {
	if !c.executor.Member.IsLeader() {
		return
	}
	_, err := c.config.Execution.Store.Clean(ctx, c.executor.Route.Handler)
	if err != nil && ctx.Err() == nil {
		c.config.Logger.Error("Can't delete old keys", err, c.fields())
	}
}

func (c *consumer) readControls(ctx context.Context, updates chan<- core.Controls) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	controls, err := c.config.Execution.Store.Controls(ctx, c.executor.Route.Handler)
	if err != nil {
		return // The last known controls stay in force.
	}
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
