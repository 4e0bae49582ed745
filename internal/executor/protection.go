package executor

import (
	"cmp"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// StaleRejection is the name of that guard in a [Protection].
const StaleRejection = "stale rejection"

// Protection is the log line with which a handler starts: what it is protected against, and how parallel it can be.
type Protection struct {
	Guards []string

	isolation   string
	maxParallel int
	limitedBy   string
}

// ProtectionOf returns what an executor's policy and store provide.
func ProtectionOf(e *Executor) Protection {
	store, extractors := e.Policy.Store, e.Policy.Extractors
	p := Protection{isolation: strings.ToLower(core.ConfigOf(store.Store).Isolation.String())}
	unnamedGuards := len(e.Policy.Guards)
	if extractors.Key != nil {
		p.Guards = append(p.Guards, "deduplication")
	}
	if extractors.Version != nil {
		p.Guards, unnamedGuards = append(p.Guards, StaleRejection), unnamedGuards-1
	}
	if extractors.Position != nil {
		p.Guards, unnamedGuards = append(p.Guards, "Sequence"), unnamedGuards-1
	} else if extractors.Entity != nil {
		p.Guards = append(p.Guards, "KeepOrder")
	}
	p.Guards = append(p.Guards, slices.Repeat([]string{"RejectReplayed"}, unnamedGuards)...)
	if store.Database().Dialect == sqldb.SQLite {
		p.Limit(1, "SQLite's single writer")
	}
	p.Limit(store.MaxTransactions(), "the store's transactions, which all its handlers share")
	return p
}

// Limit notes that at most n messages can run at once. The lowest limit counts, and 0 is none.
func (p *Protection) Limit(n int, by string) {
	if n > 0 && (p.maxParallel == 0 || n < p.maxParallel) {
		p.maxParallel, p.limitedBy = n, by
	}
}

// Log writes the line. How many shards or partitions the instance will get is not known at the start.
func (p *Protection) Log(logger watermill.LoggerAdapter, route routerbind.Route) {
	if route.Subscriber == routerbind.AMQPSubscriber {
		p.Limit(1, "watermill-amqp's subscriber, which delivers one message at a time")
	}
	if p.maxParallel > 1 {
		p.limitedBy += "; fewer if the subscriber delivers fewer, as with one message per shard or partition"
	}
	logger.Info("Handler is protected", watermill.LogFields{
		"handler": route.Handler, "topic": route.SubscribeTopic, "guards": strings.Join(p.Guards, ", "),
		"isolation": cmp.Or(p.isolation, "none"), "max_parallel": p.maxParallel, "limited_by": p.limitedBy,
	})
}
