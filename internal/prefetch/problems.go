package prefetch

import (
	"context"
	"sync/atomic"
	"time"
)

const (
	// StallAfter is how long a shard must stand still before that is reported. It exceeds the election of a leader.
	StallAfter = time.Minute

	// lossMemory is how long a loss is reported, so that an alert sees it.
	lossMemory = 15 * time.Minute
)

// Problems are those of one subscription. Stalls and losses do not fail its readiness, because a restart does not end them.
type Problems struct {
	Topic, Group                  string // Group is "" for the subscriber's own.
	IsUnready, IsStalled, HasLoss bool
	OwnShards, AllShards          int64 // AllShards is 0 while it is unknown, or the reader stands aside.
}

// findings are what a subscription has noticed on its broker.
type findings struct {
	isStalled            atomic.Bool
	lastLoss             atomic.Pointer[time.Time]
	ownShards, allShards atomic.Int64
}

// SetOwnShards records how many shards the consumer group has assigned to this instance.
func (s Subscription) SetOwnShards(n int) { s.findings.ownShards.Store(int64(n)) }

// SetAllShards records how many shards the topic has.
func (s Subscription) SetAllShards(n int) { s.findings.allShards.Store(int64(n)) }

// SetStall says why the broker does not deliver a shard of this instance, or with nil that it delivers all. A handler
// that is slow, waits or is paused is never a reason.
func (s Subscription) SetStall(why error) {
	if wasStalled := s.findings.isStalled.Swap(why != nil); why != nil && !wasStalled {
		s.Logger.Error("Shard is not read", why, nil)
	}
}

// NoteLoss records that the broker has deleted a queue, a topic or records that may have been unread.
func (s Subscription) NoteLoss() {
	if s.findings != nil {
		s.findings.lastLoss.Store(new(time.Now()))
	}
}

// Problems returns those of each running subscription. It sends no request.
func (s *Subscriptions) Problems() (all []Problems) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for id, t := range s.topics {
		isAside, _ := t.reader.Aside() // That is a problem of the database.
		lastLoss := t.findings.lastLoss.Load()
		p := Problems{
			Topic: id.name, Group: id.group, IsUnready: t.missing != nil && !isAside,
			IsStalled: t.findings.isStalled.Load(), HasLoss: lastLoss != nil && time.Since(*lastLoss) < lossMemory,
		}
		if !isAside { // If all instances stand aside, nobody has the shards of a Kafka topic.
			p.OwnShards, p.AllShards = t.findings.ownShards.Load(), t.findings.allShards.Load()
		}
		all = append(all, p)
	}
	return all
}

// Link leads from a public subscriber to its subscriptions. The subscriber embeds it under an unexported alias, and its
// only method is unexported, so it adds nothing to the subscriber's API.
type Link struct{ to *Subscriptions }

// LinkTo returns a Link to s, which may be nil.
func LinkTo(s *Subscriptions) Link { return Link{to: s} }

func (l Link) linked() *Subscriptions { return l.to }

// SubscriptionsOf returns nil unless the subscriber embeds a [Link].
func SubscriptionsOf(subscriber any) *Subscriptions {
	if link, ok := subscriber.(interface{ linked() *Subscriptions }); ok {
		return link.linked()
	}
	return nil
}

type subscriptionsKey struct{}

// SubscriptionsFrom returns those of the subscriber that has delivered the message with ctx, or nil.
func SubscriptionsFrom(ctx context.Context) *Subscriptions {
	s, _ := ctx.Value(subscriptionsKey{}).(*Subscriptions)
	return s
}
