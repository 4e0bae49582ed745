package transact

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/text/quiet"
)

const (
	checkInterval = time.Minute
	checkTimeout  = 2 * time.Second

	warnHeld = "the handler has held messages, which only the plugin retries and which later events overtake: " +
		"run an instance with middleware.Deduplicate until they are done, or skip them with the held command"
	warnNoCleaning = "the store has a Retention, but keys that it should have deleted days ago are still there: " +
		"add router.AddPlugin(middleware.DeleteOldKeys(store))"
	problemOtherPublisher = "the messages that the handler returns go to the publisher of middleware.Outbox, %s, and not to " +
		"its own, %s: give both the same publisher, or give the handler a middleware with an outbox of its own"
	warnKeyIgnored = "the outbox publishes with watermill-kafka, whose default marshaler ignores partition keys and spreads " +
		"an entity's messages over all partitions: pass its config to kafkashard.NewWatermillPublisher"
)

// checkRename keeps a handler from running while its rename is unfinished. A middleware cannot fail Run, so its messages
// fail instead. It asks the database before the first message, and then once per [checkInterval].
func (h *handler) checkRename(ctx context.Context) error {
	if until := h.checks.admittedUntil.Load(); until != nil && time.Until(*until) > 0 {
		return nil
	}
	if err := h.Policy.Store.Admit(ctx, h.executor.Route.Handler); err != nil {
		return err
	}
	h.checks.admittedUntil.Store(new(time.Now().Add(checkInterval)))
	return nil
}

// checkHistory returns an error unless the store has the keys and versions of the handler's earlier events under its name.
func (h *handler) checkHistory(ctx context.Context) error {
	var poison core.PoisonQueue
	if t := plain.TryOf(ctx); t != nil {
		poison = t.Chain.PoisonQueue
	}
	var problem string
	err := h.checkRename(ctx)
	if err == nil {
		problem, err = h.executor.CheckHistory(ctx, h.executor.ReaderOf(ctx, poison))
	}
	switch {
	case err != nil && ctx.Err() != nil:
		return plain.Interrupted(ctx)
	case err != nil:
		return plain.Blameless(err)
	case problem != "":
		return h.Refuse(problem)
	}
	return nil
}

// checks is the state of a handler's periodic checks. They run on the path of a message, because a middleware has no
// lifetime of its own in which a goroutine could run.
type checks struct {
	rate     quiet.Rate
	cleaning quiet.Rate
	hasHeld  atomic.Bool

	admittedUntil atomic.Pointer[time.Time] // See [handler.checkRename].
}

// check logs the store's new warnings, and warns when the handler has begun to have held messages, or keeps old keys.
func (h *handler) check(ctx context.Context) {
	store, name := h.Policy.Store, h.executor.Route.Handler
	store.Retention().AddPlainHandler(name)
	for _, warning := range store.WarningsToLog() {
		h.Warn("", warning)
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	hasHeld, err := store.HasHeld(ctx, name)
	if err != nil {
		return // The message's own transaction reports an outage.
	}
	if hadHeld := h.checks.hasHeld.Swap(hasHeld); hasHeld && !hadHeld {
		h.executor.LogWarning(warnHeld)
	}
	if h.checks.cleaning.Allow("") && store.Retention().IsNeglected(ctx, name) {
		h.failures.Warn(warnNoCleaning)
	}
}

// checkPublisher returns a problem if returned messages would go to another broker than the handler's. A middleware knows
// only the name that the Router has for the handler's publisher. So two publishers of one type are taken to be the same,
// and a name that may be a decorator's gets only a warning.
func (h *handler) checkPublisher(isPartitioned bool) (problem string) {
	layers, own := routerbind.PublisherNames(h.executor.Publisher), h.executor.Route.Publisher
	if !slices.Contains(layers, own) && own != routerbind.PublisherNames(h.Outbox.Publisher())[0] {
		problem := fmt.Sprintf(problemOtherPublisher, layers[0], own)
		if actual, wanted := brokerOf(layers[0]), brokerOf(own); actual != "" && wanted != "" && actual != wanted {
			return problem
		}
		h.executor.Warn(problem)
	}
	setsRecordKeys := slices.ContainsFunc(layers, func(name string) bool { return strings.HasPrefix(name, "kafkashard.") })
	if isPartitioned && slices.Contains(layers, routerbind.KafkaPublisher) && !setsRecordKeys {
		h.executor.Warn(warnKeyIgnored)
	}
	return ""
}

// brokerOf returns the kind of broker of a publisher of Watermill or of this module, by its name in the Router. It returns
// "" for any other publisher, and for one that could write to several kinds.
func brokerOf(publisher string) string {
	pkg, _, _ := strings.Cut(publisher, ".")
	switch pkg = strings.TrimSuffix(pkg, "shard"); pkg {
	case "amqp", "kafka", "sql", "nats", "redisstream", "googlecloud", "sns", "sqs", "gochannel":
		return pkg
	}
	return ""
}
