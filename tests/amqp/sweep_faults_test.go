package amqp_test

import (
	"bytes"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// method identifies an AMQP request by its class and its number.
type method struct{ class, number byte }

var (
	connectionOpen  = method{10, 40}
	channelOpen     = method{20, 10}
	exchangeDeclare = method{40, 10}
	queueDeclare    = method{50, 10}
	queueBind       = method{50, 20}
	basicQos        = method{60, 10}
	basicPublish    = method{60, 40}
	basicAck        = method{60, 80}
	txCommit        = method{90, 20}
)

func (m method) isIn(data []byte) bool { return bytes.Contains(data, []byte{0, m.class, 0, m.number}) }

// shortTimeout is the PublishTimeout of publishers whose calls are meant to exceed it.
const shortTimeout = 5 * time.Second

// publishAtOnce makes a concurrent call for each batch, and returns how many calls have failed.
func (s *site) publishAtOnce(publisher message.Publisher, batches ...[]*message.Message) (failures int) {
	results := make(chan error, len(batches))
	for _, batch := range batches {
		go func() { results <- s.trial.Publish(publisher, s.topic, batch...) }()
	}
	for range batches {
		if s.awaitResult(results) != nil {
			failures++
		}
	}
	return failures
}

// impatientPublisher starts a subscriber, and returns a publisher under test that has the shortTimeout.
func (s *site) impatientPublisher() message.Publisher {
	s.publishTimeout = shortTimeout
	s.startReading(s.direct())
	return s.testedPublisher()
}

func publishOverASlowLink(s *site) {
	s.startReading(s.direct())
	publisher := s.testedPublisher()
	s.network.Throttle(256 * kB)
	require.Zero(s, s.publishAtOnce(publisher, events(5, 100*kB), events(5, 100*kB), events(5, 100*kB)))
}

func publishBeyondTheTimeout(s *site) {
	publisher := s.impatientPublisher()
	s.network.Throttle(64 * kB)
	require.Positive(s, s.publishAtOnce(publisher, slices.Concat(events(2, 0), events(1, 512*kB), events(2, 0)), events(3, kB)))
	s.network.Throttle(0)
}

func freezeInALargeMessage(s *site) {
	publisher := s.impatientPublisher()
	frozen := s.network.FreezeAfter(256 * kB)
	s.keepTrying("the freeze", func() bool {
		// The large message exceeds the buffers of the sockets, so its write blocks.
		s.publishAtOnce(publisher, slices.Concat(events(2, 0), events(1, 12*mB), events(2, 0)), events(3, 0))
		return isClosed(frozen)
	})
}

func isClosed(done <-chan struct{}) bool {
	select {
	case <-done:
		return true
	default:
		return false
	}
}

// publishUntil keeps three callers publishing until a fault has struck.
func (s *site) publishUntil(publisher message.Publisher, hasStruck func() bool) {
	s.keepTrying("the fault", func() bool {
		s.publishAtOnce(publisher, events(3, 0), events(3, 0), events(3, 0))
		return hasStruck()
	})
}

func freezePublisherAt(request method) func(*site) {
	return func(s *site) {
		publisher := s.impatientPublisher()
		frozen := s.network.FreezeAt(request.isIn)
		s.publishUntil(publisher, func() bool { return isClosed(frozen) })
	}
}

func freezePublishersLogin(s *site) {
	publisher := s.impatientPublisher()
	frozen := s.network.FreezeAt(connectionOpen.isIn)
	s.network.CutWhenConnected(s)
	s.publishUntil(publisher, func() bool { return isClosed(frozen) })
}

func closeFrozenPublisher(s *site) {
	s.startReading(s.direct())
	publisher := s.testedPublisher()
	s.store(publisher, events(3, 0)...)
	s.network.Freeze()
	s.trial.Stop(publisher)
}

// overfill limits the topic's queues by a policy, lets the publisher under test exceed that limit, and deletes the policy.
func (s *site) overfill() {
	publisher := s.testedPublisher()
	s.store(publisher, events(1, 0)...)
	policy := fmt.Sprintf("policies/%s/%s", s.vhost(), s.topic)
	s.manage(http.MethodPut, policy, fmt.Sprintf(
		`{"pattern":%q,"apply-to":"queues","definition":{"max-length":5,"overflow":"reject-publish"}}`, "^"+s.topic))
	s.keepTrying("a full queue", func() (isFull bool) {
		s.with(func(ch *amqp.Channel) {
			require.NoError(s, ch.Confirm(false))
			for i := 0; i < 10 && !isFull; i++ {
				filler, err := ch.PublishWithDeferredConfirm(s.topic, "0.0.0.0.0.0.0.0", false, false, amqp.Publishing{
					Headers: amqp.Table{stock.DefaultMessageUUIDHeaderKey: watermill.NewUUID(), ordering.PartitionKeyMetadata: "0"},
				})
				require.NoError(s, err)
				isFull = !filler.Wait()
			}
		})
		return isFull
	})
	for range 3 {
		s.publishAtOnce(publisher, events(3, 0), events(1, 0))
	}
	s.manage(http.MethodDelete, policy, noBody)
}

func publishToAFullQueue(s *site) {
	s.declare()
	s.overfill()
	s.startReading(s.direct())
}

// publishToAForeignFullQueue has a publisher whose config does not say that the queue is a quorum queue.
func publishToAForeignFullQueue(s *site) {
	s.watermillSubscriber(quorumConfig(s.url, s.shards))
	s.overfill()
	s.trial.Stored = s.drain
}

// drain empties the first queue, and returns the UUIDs of its messages.
func (s *site) drain() (uuids []string) {
	for _, d := range s.consume(s.plainQueue(), s.depth(s.plainQueue())) {
		uuids = append(uuids, fmt.Sprint(d.Headers[stock.DefaultMessageUUIDHeaderKey]))
	}
	return uuids
}

// readSlowly expects a backlog to arrive over a slow link, without a lost connection.
func (s *site) readSlowly() {
	s.admitSubscriber()
	s.network.Throttle(512 * kB)
	s.startReading(s.tested)
	s.trial.AwaitDelivery()
	for _, entry := range s.trial.Logger.Errors() {
		require.NotContains(s, entry.Msg, "Connection lost", "%v", entry.Err)
	}
}

func readOverASlowLink(s *site) {
	s.shards = 4
	s.declare()
	s.store(s.openPublisher(s.direct()), events(60, 50*kB)...)
	s.readSlowly()
}

func rerouteOverASlowLink(s *site) {
	s.declare()
	s.storeUnrouted(60, 50*kB)
	s.readSlowly()
}

// freezeRerouting freezes a subscriber's connections while it writes a message that exceeds the buffers of the sockets.
func (s *site) freezeRerouting() brokers.Subscriber {
	s.declare()
	s.storeUnrouted(2, 0)
	s.storeUnrouted(1, 12*mB)
	frozen := s.network.FreezeAfter(256 * kB)
	subscriber := s.startReading(s.tested)
	wait.Receive(s, "the freeze", frozen)
	time.Sleep(2 * time.Second) // The subscriber's next heartbeat to the other instances now waits behind that write.
	return subscriber
}

func freezeInRerouting(s *site) {
	s.admitSubscriber()
	s.freezeRerouting()
}

// closeFrozenRerouting has so few AMQP heartbeats that Close must not wait until they reveal the freeze.
func closeFrozenRerouting(s *site) {
	s.admitSubscriber()
	s.tested.settings.Heartbeat = time.Minute
	s.replace(s.freezeRerouting())
}

// replace closes a frozen subscriber, lets the broker notice that, and starts another one.
func (s *site) replace(frozen brokers.Subscriber) {
	s.trial.Stop(frozen)
	s.network.Cut()
	s.startReading(s.direct())
}

func closeFrozenSubscriber(s *site) {
	publisher, subscriber := s.runService()
	s.network.Freeze()
	s.store(publisher, events(10, 0)...)
	s.replace(subscriber)
}

func freezeAtAnAck(s *site) {
	publisher, _ := s.runService()
	frozen := s.network.FreezeAt(basicAck.isIn)
	s.store(publisher, events(10, 0)...)
	wait.Receive(s, "the freeze", frozen)
}

func freezeReconnectAt(request method) func(*site) {
	return func(s *site) {
		publisher, _ := s.runService()
		s.network.Refuse(true)
		frozen := s.network.FreezeAt(request.isIn)
		s.store(publisher, events(10, 0)...)
		s.network.Refuse(false)
		wait.Receive(s, "the freeze", frozen)
	}
}

func freezeAtARestoredBinding(s *site) {
	s.runService()
	frozen := s.network.FreezeAt(func(data []byte) bool {
		return queueBind.isIn(data) && bytes.Contains(data, []byte(s.plainQueue()))
	})
	s.deleteQueues(s.plainQueue())
	wait.Receive(s, "the freeze", frozen)
	s.awaitBinding(s.plainQueue())
}

// denial withdraws a permission from the client under test.
type denial func(*site) (grantAgain func())

// without denies one kind of permission on the names that match a pattern.
func without(permission, pattern string) denial {
	return func(s *site) func() {
		left := s.granted
		narrowed := map[string]*string{"configure": &left.configure, "write": &left.write, "read": &left.read}[permission]
		*narrowed = fmt.Sprintf("^(?!%s$)%s", pattern, *narrowed)
		s.permit(s.user, left)
		return func() { s.permit(s.user, s.granted) }
	}
}

func withoutVirtualHost(s *site) func() {
	s.manage(http.MethodDelete, "permissions/"+s.vhost()+"/"+s.user, noBody)
	return func() { s.permit(s.user, s.granted) }
}

func withoutRoutingKeys(s *site) func() {
	path := "topic-permissions/" + s.vhost() + "/" + s.user
	s.manage(http.MethodPut, path, fmt.Sprintf(`{"exchange":%q,"write":"^$","read":".*"}`, s.topic+".group"))
	return func() { s.manage(http.MethodDelete, path, noBody) }
}

func denyStart(deny denial) func(*site) {
	return func(s *site) {
		s.admitSubscriber()
		grantAgain, subscriber := deny(s), s.openSubscriber(s.tested)
		err := s.trial.Read(subscriber, s.topic)
		wait.Until(s, "a refusal", s.isRefused.Load)
		grantAgain()
		if err != nil {
			require.NoError(s, s.trial.Read(subscriber, s.topic), "the first attempt has returned: %v", err)
		}
		s.store(s.openPublisher(s.direct()), events(10, 0)...)
	}
}

// A channel remembers the permissions that it has used, so the following faults make the client open new ones.

func denyPublisher(deny denial) func(*site) {
	return func(s *site) {
		s.startReading(s.direct())
		publisher := s.testedPublisher()
		s.store(publisher, events(3, 0)...)
		s.isRefused.Store(false)
		grantAgain := deny(s)
		s.network.CutWhenConnected(s)
		s.publishUntil(publisher, s.isRefused.Load)
		s.publishAtOnce(publisher, events(3, 0), events(3, 0), events(3, 0))
		grantAgain()
	}
}

func denyReconnect(deny denial) func(*site) {
	return func(s *site) {
		publisher, _ := s.runService()
		grantAgain := deny(s)
		s.network.CutWhenConnected(s)
		wait.Until(s, "a refusal", s.isRefused.Load)
		s.store(publisher, events(10, 0)...)
		grantAgain()
	}
}

// denyRestoration deletes the queue whose name is the topic's with a suffix.
func denyRestoration(deny denial, suffix string) func(*site) {
	return func(s *site) {
		s.runService()
		queue := s.topic + suffix
		s.eventually(queue, isConsumed)
		grantAgain := deny(s)
		s.deleteQueues(queue)
		wait.Until(s, "a refusal", s.isRefused.Load)
		// Keep the denial up until the subscriber has done what it may. A partly restored queue is the hard case.
		time.Sleep(4 * time.Second)
		grantAgain()
		s.awaitBinding(queue)
		if s.kind.config == nil {
			s.storeUnrouted(1, 0)
		}
	}
}

// lockout ends the connections of the client under test, and keeps it from making new ones.
type lockout func(*site) (end func())

// withoutPassword changes the user's password. That alone would leave its open connections working.
func withoutPassword(s *site) func() {
	set := func(password string) {
		s.manage(http.MethodPut, "users/"+s.user, fmt.Sprintf(`{"password":%q,"tags":"management"}`, password))
	}
	set("not " + password)
	s.network.CutWhenConnected(s)
	return func() { set(password) }
}

// withClosingProxy is the fault of a load balancer that has no broker to pass its connections to.
func withClosingProxy(s *site) func() {
	s.network.Refuse(true)
	return func() { s.network.Refuse(false) }
}

func lockOutPublisher(begin lockout) func(*site) {
	return func(s *site) {
		publisher := s.impatientPublisher()
		s.store(publisher, events(3, 0)...)
		defer begin(s)()
		for range 2 { // The first calls may still find the old connection, and the next ones must connect.
			require.Equal(s, 2, s.publishAtOnce(publisher, events(3, 0), events(3, 0)))
		}
	}
}

// lockOutSubscriber lets the fault last until the subscriber reports it with an error that matches the pattern.
func lockOutSubscriber(begin lockout, pattern string) func(*site) {
	return func(s *site) {
		publisher, _ := s.runService()
		defer begin(s)()
		s.store(publisher, events(10, 0)...)
		s.trial.AwaitReport(pattern)
	}
}
