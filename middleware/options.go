package middleware

import (
	"errors"
	"fmt"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/producer"
)

// Option configures [Deduplicate].
type Option func(*config)

type config struct {
	store        *deduplicator.Store
	key          finder
	fingerprint  func(*message.Message) []byte
	guards       []ordering.Guard
	entity       finder               // of KeepOrder or Sequence, else of RejectStale
	finders      map[string]finder    // the service's own, by the field for what they have found
	keepOrder    int                  // how often one of the two was given
	number       ordering.VersionFunc // of Sequence
	handlers     []string
	some         bool // Handlers was given
	returnErrors bool
	grouped      bool // Groups was given
	most         int  // messages of a transaction
	observe      func(*deduplicator.Store) (Observer, error)
	trail        bool
}

// finder finds the key or an entity of a message.
type finder = func(*message.Message) (string, error)

// remember makes find work for a held message too: find may read the context, which the broker's subscriber has filled, and
// which is not held.
func (c *config) remember(field string, find finder) finder {
	if find == nil {
		return nil
	}
	c.finders[field] = find
	return func(msg *message.Message) (string, error) {
		if found := msg.Metadata[field]; found != "" {
			return found, nil
		}
		return find(msg)
	}
}

// toStore returns the message as it is held, with what can't be found in it again.
func (c *config) toStore(msg *message.Message) *message.Message {
	stored := message.NewMessage(msg.UUID, msg.Payload)
	stored.Metadata = msg.Metadata
	for field, find := range c.finders {
		if found := ask(find, msg); found != "" && found != ask(find, stored) {
			envelope.Set(stored, field, found)
		}
	}
	return stored
}

// ask returns "" for a message that find does not know: it is made for what the broker delivers, and may panic.
func ask(find finder, msg *message.Message) (found string) {
	defer func() { _ = recover() }()
	if id, err := find(msg); err == nil {
		found = id
	}
	return found
}

// RejectStale drops events that are not newer than what their entity has seen, such as an
// order's status that arrives late. Entity says which entity an event is about, and version
// how new it is: see [ordering.FromMetadata] and [ordering.VersionFromMetadata].
//
// Use it for events that carry the whole state of their entity. A change such as
// "quantity - 1" would be lost when it comes late: use [KeepOrder] for these.
func RejectStale(entity func(*message.Message) (string, error), version ordering.VersionFunc) Option {
	return func(c *config) {
		entity := c.remember(envelope.HeldState, entity)
		if c.keepOrder == 0 {
			c.entity = entity
		}
		c.guards = append(c.guards, ordering.RejectStale(entity, version))
	}
}

// KeepOrder keeps each entity's events in order when one of them fails: while it is held,
// later events of its entity wait behind it, and other entities go on. Entity is as for
// [RejectStale]. It needs a broker that delivers an entity's events in order.
func KeepOrder(entity func(*message.Message) (string, error)) Option {
	return func(c *config) {
		c.entity = c.remember(envelope.HeldEntity, entity)
		c.keepOrder++
	}
}

// Sequence is [KeepOrder] for events that are numbered 1, 2, 3, … for each entity: one that
// comes too early is held until its predecessors have had their effect, whatever the broker
// did to the order.
func Sequence(entity func(*message.Message) (string, error), number ordering.VersionFunc) Option {
	return func(c *config) {
		c.entity, c.number = c.remember(envelope.HeldEntity, entity), number
		c.keepOrder++
		c.guards = slices.Insert(c.guards, 0, ordering.Sequence(c.entity, number)) // what others drop has its number too
	}
}

// RejectReplayed drops a message that a [producer.Producer] has published before, also under
// another key, and holds what a producer publishes after another process took its name. It
// needs a broker that delivers an entity's events in order.
func RejectReplayed() Option {
	return func(c *config) { c.guards = append(c.guards, producer.RejectReplayed()) }
}

// Fingerprint sets what messages with one key must have in common, instead of the payload:
// for producers that build it anew when they send again, with another time for example. Nil
// compares nothing.
func Fingerprint(fingerprint func(*message.Message) []byte) Option {
	return func(c *config) { c.fingerprint = fingerprint }
}

// Handlers limits the plugin to some of the router's handlers. A second plugin may have
// others.
func Handlers(names ...string) Option {
	return func(c *config) { c.handlers, c.some = append(c.handlers, names...), true }
}

// ReturnErrors holds no message. Errors go to the router's other middlewares, such as
// Watermill's Retry and PoisonQueue, and a message that still fails goes back to its broker.
func ReturnErrors() Option { return func(c *config) { c.returnErrors = true } }

// Groups handles up to most messages of a shard in one transaction, so that the handler may run
// again for a message although it has succeeded: when another one of the group fails, all are
// rolled back and the others run again. A group takes what the subscriber has, and never waits for
// the broker. It has as many messages as handlers usually manage in 50 ms, and ends after 100 ms.
// Nothing else changes: each message has its effect once, or its own error.
//
// It needs a subscriber that delivers ahead, as those of amqpshard, kafkashard and sqlshard do, and
// a handler whose effects are in its transaction; one that uses package ledger runs alone. 50 is a
// good value for most. Groups pause where transactions of several shards update the same rows.
//
// Messages of a group share what belongs to a transaction: now(), SET LOCAL, advisory locks and
// temporary tables. On PostgreSQL a statement waits for a lock for 30 ms, and then the message runs
// alone, unless its handler goes on after the error. A handler that commits, runs DDL on MySQL, or
// ignores the error of a statement can have all of its group held as effect_unknown. A commit records
// the keys of the whole group: if the shard is lost right then, the later messages come back as copies.
func Groups(most int) Option { return func(c *config) { c.most, c.grouped = most, true } }

// Trail records each event of an entity when it is done, so that the console of package operate
// can show what has happened to an order, say. It costs one more statement for each message,
// and a row that is kept for as long as the message's key.
func Trail() Option { return func(c *config) { c.trail = true } }

func (c *config) validate() error {
	var errs []error
	check := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	check(c.store != nil, "store is nil")
	check(c.key != nil, "key is nil")
	check(c.keepOrder == 0 || c.entity != nil, "KeepOrder: entity is nil")
	check(c.keepOrder < 2, "give KeepOrder or Sequence, and only once: the order is kept for one kind of entity")
	kinds := map[string]bool{}
	for _, guard := range c.guards {
		kinds[fmt.Sprintf("%T", guard)] = true
	}
	check(len(kinds) == len(c.guards), "RejectStale, Sequence and RejectReplayed: give each once; a second one would drop every event as seen")
	check(!c.some || len(c.handlers) > 0, "Handlers: no names")
	check(c.keepOrder == 0 || !c.returnErrors, "KeepOrder and Sequence hold messages, ReturnErrors holds none: leave one of them out")
	check(!c.grouped || c.most >= 2 && c.most <= 1000, "Groups: most is %d, must be 2 to 1000", c.most)
	check(!c.grouped || !c.returnErrors, "Groups needs messages that are held when they fail, ReturnErrors holds none: leave one of them out")
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("middleware: Deduplicate: %w", err)
	}
	return nil
}
