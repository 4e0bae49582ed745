package middleware_test

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// deployment is one version of a service with one handler, which partitions by order_id and reads the topic "orders".
// Several can run on a rig's database, one after the other or at once.
type deployment struct {
	isPlugin bool

	// These default to "stock".
	handler, group, service string

	poisonTopic  string // of the plain middlewares. By default it has the service's name.
	hidesGroup   bool   // The subscriber is another library's, so its consumer group is unknown.
	namesQueue   bool   // The subscriber knows the group only as a queue's name, as with a config of watermill-amqp.
	rejectsStale bool
	entity       func(*message.Message) (string, error) // nil is byOrder
	work         message.NoPublishHandlerFunc           // nil is effect
	options      []middleware.EventOption
	store        []deduplicator.Option
}

// deploying runs a test under the plain middlewares and under the plugin, on one kind of database each.
func deploying(t *testing.T, test func(r *rig, d deployment)) {
	t.Helper()
	for row, mode := range []string{"middlewares", "plugin"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			onOne(t, func(r *rig) { test(r, deployment{isPlugin: row == 1}) })
		})
	}
}

// deployingOnEach is [deploying] on each kind of database.
func deployingOnEach(t *testing.T, test func(r *rig, d deployment)) {
	t.Helper()
	for row, mode := range []string{"middlewares", "plugin"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			on(t, func(r *rig) { test(r, deployment{isPlugin: row == 1}) })
		})
	}
}

// deployed is a deployment that runs.
type deployed struct {
	*rig
	source *groupSource
	log    *logs.Recorder
	poison topic
	stop   func()
}

// groupSource passes for one of the library's subscribers, which name their consumer group.
type groupSource struct {
	oneShot
	origin    envelope.Origin
	isForeign bool
}

func (s *groupSource) String() string {
	if s.isForeign {
		return "redisstream.Subscriber"
	}
	return "broker.Subscriber"
}

func (r *rig) deploy(d deployment) *deployed {
	r.Helper()
	s, router := r.assemble(d)
	s.stop = r.run(router)
	return s
}

func (r *rig) assemble(d deployment) (*deployed, *message.Router) {
	r.Helper()
	orStock := func(name string) string { return cmp.Or(name, "stock") }
	s := &deployed{rig: r, log: logs.NewRecorder()}
	s.source = &groupSource{oneShot: oneShot{messages: make(chan *message.Message)}, origin: envelope.Origin{Group: orStock(d.group)}}
	s.source.isForeign = d.hidesGroup
	if d.namesQueue {
		s.source.origin = envelope.Origin{Queue: orStock(d.group)}
	}
	store := teststore.Open(r, r.db, append(d.store, deduplicator.Service(orStock(d.service)))...)
	if d.entity == nil {
		d.entity = byOrder
	}
	if d.work == nil {
		d.work = effect
	}
	router, logger := message.NewDefaultRouter(s.log), middleware.Logger(s.log)
	if d.isPlugin {
		options := append(as[middleware.PluginOption](d.options), middleware.KeepOrder(d.entity))
		if d.rejectsStale {
			options = append(options, middleware.RejectStale(byOrder, orderVersion))
		}
		router.AddPlugin(middleware.Deduplicate(store, byID, options...))
	} else {
		router.AddMiddleware(
			must(middleware.NewFailureHandling(store, &s.poison, nil, cmp.Or(d.poisonTopic, orStock(d.service)+".poison"), logger))(r),
			must(middleware.NewPartitioning(d.entity, logger))(r),
			must(middleware.NewDeduplication(store, byID, append(as[middleware.DeduplicationOption](d.options), logger)...))(r),
		)
		if d.rejectsStale {
			router.AddMiddleware(must(middleware.NewStaleRejection(store, byOrder, orderVersion, logger))(r))
		}
	}
	router.AddConsumerHandler(orStock(d.handler), "orders", s.source, d.work)
	return s, router
}

// received gives a message the context that the subscriber would.
func (s *deployed) received(ctx context.Context, msg *message.Message) *message.Message {
	msg.SetContext(s.source.origin.Context(ctx))
	return msg
}

// deliverAndWantAck delivers messages that must take effect, be dropped, or be set aside.
func (s *deployed) deliverAndWantAck(messages ...*message.Message) {
	s.Helper()
	for _, msg := range messages {
		require.True(s, wait.Deliver(s, s.source.messages, s.received(s.Context(), msg)), "%s was nacked", wait.Describe(msg))
	}
}

// deliverAndWantWait delivers a message that must wait for a change of the set-up, and returns the refusal from the log.
// It then stops the service.
func (s *deployed) deliverAndWantWait(msg *message.Message) (refusal string) {
	s.Helper()
	ctx, takeBack := context.WithCancel(s.Context())
	defer takeBack()
	select {
	case s.source.messages <- s.received(ctx, msg):
	case <-time.After(wait.Limit()):
		wait.TimedOut(s, "the delivery")
	}
	wait.Until(s, "a refusal in the log", func() bool {
		require.False(s, async.IsClosed(msg.Acked()), "the message was acked")
		entries := s.log.Errors()
		i := slices.IndexFunc(entries, func(e logs.Entry) bool { return errors.Is(e.Err, deduplicator.ErrInvalidOption) })
		if i >= 0 {
			refusal = entries[i].Err.Error()
		}
		return i >= 0
	})
	takeBack()
	s.stop()
	wait.Receive(s, "the nack", msg.Nacked())
	s.wantSetAside()
	return refusal
}

// setAside returns the errors of the dead letters and of the held messages.
func (s *deployed) setAside() []string {
	s.Helper()
	rows, err := s.db.QueryContext(s.Context(), "SELECT error FROM held_messages ORDER BY id")
	reasons := must(sqldb.Column[string](rows, err))(s)
	for _, letter := range s.poison.messages() {
		reasons = append(reasons, letter.Metadata[envelope.PoisonedReason])
	}
	return reasons
}

// wantSetAside checks that one message is poisoned or held for each text, and no other.
func (s *deployed) wantSetAside(texts ...string) {
	s.Helper()
	reasons := s.setAside()
	require.Len(s, reasons, len(texts))
	for i, part := range texts {
		require.Contains(s, reasons[i], part)
	}
}

// wantEffects checks the ids of the events that have taken effect.
func (r *rig) wantEffects(ids ...string) {
	r.Helper()
	rows, err := r.db.QueryContext(r.Context(), "SELECT id FROM effects")
	require.ElementsMatch(r, ids, must(sqldb.Column[string](rows, err))(r))
}

// change is an event with a version of an order, and a payload.
func change(id, order string, version int, payload string) *message.Message {
	msg := event(id, "order_id", order, "version", strconv.Itoa(version))
	msg.Payload = []byte(payload)
	return msg
}
