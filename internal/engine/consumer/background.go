package consumer

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/membership"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
	"github.com/watermillidempotent/watermill-idempotent/internal/text/quiet"
)

const (
	statusInterval    = time.Second
	readinessInterval = 2 * time.Second
	cleanInterval     = time.Minute
	idleCleanInterval = 16 * time.Minute // The interval grows up to this while there is nothing to delete.

	// queryTimeout ends a background query on a connection that no longer answers.
	queryTimeout = 30 * time.Second
	cleanTimeout = 10 * time.Minute
)

// startBackground starts the handler's work that is not driven by messages, which ends with ctx. Package storejobs has the
// work that handlers share.
//
// Call wait when no message is handled any more. It returns when the outbox's relay has published for the last time.
func (c *consumer) startBackground(ctx context.Context) (wait func()) {
	var background sync.WaitGroup
	every := func(interval time.Duration, do func()) {
		background.Go(func() {
			for async.Pause(ctx, interval) {
				do()
			}
		})
	}
	started, drained := make(chan struct{}), make(chan struct{})
	background.Go(func() {
		outbox.RelayHandler(ctx, c.executor.Outbox, c.member, outbox.Lifecycle{
			AwaitStart: func() {
				routerbind.AwaitSubscriptions(ctx, c.router)
				c.routerStarted.Store(true)
				close(started)
			},
			AwaitEnd: func() {
				<-drained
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
	// These checks need no database connection, so they go on when the pool is exhausted.
	every(statusInterval, func() {
		c.watchHeartbeats()
		c.checkQueue()
	})
	if c.traits.readiness != nil {
		every(readinessInterval, func() { c.checkReadiness(ctx) })
	}
	return func() {
		close(drained)
		background.Wait()
	}
}

// cleanWhileLeader deletes old keys as soon as the instance leads, because it may not live for a whole interval.
func (c *consumer) cleanWhileLeader(ctx context.Context) {
	// With a partitioned key table, never lengthen the pause. A partition can be truncated only during a limited period,
	// and truncated keys are not counted as deleted, so the clean-up would look idle.
	mayBackOff := !core.ConfigOf(c.config.Execution.Store).Partitions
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

// watchHeartbeats leaves the shards to other instances while this one cannot reach its database. It logs why heartbeats
// fail, at the start of each outage and then once a minute.
//
// Heartbeats that fail only because the instance's own handlers fill the pool, or have a transaction open on SQLite,
// cause no handover. If the network drops all packets to the database, the handover takes about 15 s. An unanswered
// commit can add up to the subscriber's CloseTimeout.
func (c *consumer) watchHeartbeats() {
	// Unless the instance stands aside, ignore a few failures, which a full pool or a long write on SQLite can cause.
	line, patience := "Instance can't reach its database", membership.Patience
	standsAside := c.reader != nil && c.member.DatabaseUnavailable()
	if standsAside {
		line, patience = "Instance stands aside: it can't reach its database, so it leaves its shards to other instances", 0
	}
	if err := membership.HeartbeatError(c.member, patience); err == nil {
		c.outageLog = quiet.Rate{}
	} else if c.outageLog.Allow(line) {
		c.config.Logger.Error(line, text.Loggable(err), c.fields())
	}
	if c.reader != nil {
		c.reader.StandAside(standsAside)
	}
}

// isWorthLogging reports whether to log the error of a background query. It leaves out errors during shutdown, and
// during a database outage that watchHeartbeats already logs.
func (c *consumer) isWorthLogging(ctx context.Context, err error) bool {
	return err != nil && ctx.Err() == nil && (c.reader == nil || !membership.IsOutage(ctx, c.member))
}

// checkReadiness records why the subscriber is not ready, so that the command "held doctor" can say why no messages arrive.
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

// checkQueue warns if the handler's options need more than its queue offers.
func (c *consumer) checkQueue() {
	obstacle, scheduling := c.reader.Obstacle(), c.config.Scheduling
	if obstacle != nil && scheduling.Chains {
		c.executor.Warn("ChainTransactions has no effect: " + obstacle.Text)
	}
	if obstacle != nil && (scheduling.Concurrency > 1 || scheduling.MaxBatch > 1 && !scheduling.Chains) {
		c.executor.Warn("Concurrency, Groups and Batch get one message of a queue at a time: " + obstacle.Text)
	}

	// The other instance may have started at the same time as this one, so that neither was refused.
	if !c.keepsOrderOnSharedQueue() {
		return
	}
	if membership.SharesTopic(c.member) {
		c.executor.Warn(problemSharedQueue)
	} else {
		c.member.Retract(problemSharedQueue)
	}
}
