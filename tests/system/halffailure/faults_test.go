package halffailure_test

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// faults has a function for each fault that starts it, checks what must go on meanwhile, and ends it.
var faults = map[level]func(*service){
	hungCall:         (*service).hangCalls,
	longCall:         (*service).prolongCall,
	runawayStatement: (*service).runAway,
	silentDatabase:   (*service).silenceDatabase,
	lostBroker:       (*service).loseBroker,
	silentBroker:     (*service).loseBroker,
	cutOffStandby:    (*service).cutOffAndPromote,
}

// A trap runs in the handler before it writes an event's effect. With swallowed, the handler returns nil without writing.
type trap func(ctx context.Context, in *instance) (swallowed bool, err error)

// hangCalls has one call that ignores its context, and one that takes the end of its context for success.
func (s *service) hangCalls() {
	ended, end := s.newFault()
	s.requireOthersProceed(
		func(context.Context, *instance) (bool, error) {
			<-ended
			return false, nil
		},
		func(ctx context.Context, _ *instance) (bool, error) {
			select {
			case <-ctx.Done():
				return true, nil
			case <-ended:
				return false, nil
			}
		})
	end()
}

// runAway has a statement without a context. It outlasts the test's patience, so its message gets its effect only if the
// store ends its session.
func (s *service) runAway() {
	sleep := "SELECT pg_sleep(600)"
	if s.has(mariaDB) {
		sleep = "DO SLEEP(600)"
	}
	var ended atomic.Bool
	s.requireOthersProceed(func(ctx context.Context, in *instance) (bool, error) {
		if ended.Load() {
			return false, nil
		}
		return false, in.exec(context.WithoutCancel(ctx), sleep)
	})
	ended.Store(true)
}

// requireOthersProceed sends a wave in which each trap catches one event. Those must be set aside, and all events that
// need not wait for them must take effect.
func (s *service) requireOthersProceed(traps ...trap) {
	wave := s.traffic.wave(entitiesInWave, eventsInWave)
	var trapped []event
	for i, trap := range traps {
		victim := event{entity: wave[i].entity, number: wave[i].number + 1}
		s.setTrap(victim, trap)
		trapped = append(trapped, victim)
	}
	s.send(wave)

	waits := func(e event) bool {
		return slices.ContainsFunc(trapped, func(victim event) bool {
			return e == victim || s.isOrdered() && e.entity == victim.entity && e.number > victim.number
		})
	}
	s.awaitEffects("the events beside the trapped ones", slices.DeleteFunc(s.traffic.events(), waits))
	for _, victim := range trapped {
		s.await(victim.key()+" to be held or poisoned", func() bool { return s.isSetAside(victim) })
	}
	s.awaitOutputs()
	for _, effect := range s.effects() {
		require.False(s.t, waits(effect.event), "%v has taken effect during the fault", effect.event)
	}
}

// prolongCall has one call that stays within its timeout while more messages of its shard arrive than are prefetched.
func (s *service) prolongCall() {
	ended, end := s.newFault()
	var began atomic.Bool
	victim := s.traffic.loneEvent()
	s.setTrap(victim, func(ctx context.Context, _ *instance) (bool, error) {
		began.Store(true)
		select {
		case <-ended:
		case <-ctx.Done():
		}
		return false, ctx.Err()
	})
	s.send([]event{victim})
	s.await("the long call", began.Load)

	perEntity := 64 // A shard's window is 64 messages per worker.
	if s.has(rabbitMQ) {
		perEntity = 20 // Its prefetch is 100.
	}
	s.send(s.traffic.wave(32, perEntity))
	s.awaitEffects("the events beside the long call", slices.DeleteFunc(s.traffic.events(), func(e event) bool { return e == victim }))
	s.awaitOutputs()
	require.False(s.t, s.isSetAside(victim), "the long call was given up before its timeout")
	end()
}

// silenceDatabase drops all packets between the leader and the database, in the middle of a transaction.
func (s *service) silenceDatabase() {
	s.t.Cleanup(s.databaseLink.Release)
	s.strikeLeader(func(_ context.Context, struck func()) {
		s.databaseLink.Silence()
		struck()
	})
	s.sendWave()
	if s.isPlain() { // Without heartbeats an instance keeps its shards. It must keep trying, and not disturb the other one.
		s.await("failures of the leader", func() bool { return s.leader.failures.Load() > 1 })
		s.sendUntilWorks(s.follower)
	} else {
		s.awaitEffects("the other instance to take over", s.traffic.events())
		s.awaitOutputs()
	}
	s.databaseLink.Release()
}

// loseBroker disconnects the leader from the broker after a commit, before the ack and the outputs. Its connections
// are refused, or else their packets are dropped, so that publishes hang.
func (s *service) loseBroker() {
	begin, end := s.brokerLink.Silence, s.brokerLink.Release
	if s.has(lostBroker) {
		begin, end = func() { s.brokerLink.Refuse(true) }, sync.OnceFunc(func() { s.brokerLink.Refuse(false) })
	}
	s.t.Cleanup(end)
	begin = sync.OnceFunc(begin) // A commit that is late must not start the fault again.
	s.strikeLeader(func(ctx context.Context, struck func()) {
		middleware.AfterCommit(ctx, func() {
			begin()
			struck()
		})
	})
	s.sendWave()
	s.awaitEffects("the other instance to take over", s.traffic.events())
	s.awaitOutputs()
	end()
}

// cutOffAndPromote lets commits wait for the standby for several timeouts, and then fails over to it. What was acked or
// published meanwhile would be missing at the end.
func (s *service) cutOffAndPromote() {
	cut := sync.OnceFunc(s.pair.Cut)
	s.strikeLeader(func(_ context.Context, struck func()) {
		cut()
		struck()
	})
	s.sendWave()
	s.await("commits that wait for the standby", func() bool {
		return testdb.Count(s.t, s.db, "SELECT COUNT(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'") > 0
	})
	time.Sleep(4 * timeout)
	s.pair.Promote()
	s.db = s.pair.Standby
}

// newFault returns a channel that is closed by end, or before the instances stop.
func (s *service) newFault() (ended <-chan struct{}, end func()) {
	channel := make(chan struct{})
	end = sync.OnceFunc(func() { close(channel) })
	s.t.Cleanup(end)
	return channel, end
}

// strikeLeader calls strike in the leader's handler after each write, and sends events until it has called struck.
func (s *service) strikeLeader(strike func(ctx context.Context, struck func())) {
	var struck atomic.Bool
	afterWrite := func(ctx context.Context) { strike(ctx, func() { struck.Store(true) }) }
	s.leader.afterWrite.Store(&afterWrite)
	s.sendUntil("the fault to begin", eventsInWave, struck.Load)
	s.leader.afterWrite.Store(nil)
}
