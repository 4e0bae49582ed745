package kafkashard

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

// minReconnectPause applies under kafka.NoSleep, so that a permanent error is not retried in a busy loop.
const minReconnectPause = 10 * time.Millisecond

// groupMember reads one topic for a [WatermillSubscriber]. It is sarama's group handler.
type groupMember struct {
	prefetch.Subscription
	subscriber *WatermillSubscriber
	settings   sarama.Config
	topic      string
	ctx        context.Context //nolint:containedctx // Sarama's callbacks need to know that the member is leaving.

	keyMismatch atomic.Bool    // It has been reported.
	background  sync.WaitGroup // These goroutines end when the client is closed.

	// These change only between sessions.
	loggedAt time.Time
	client   sarama.Client
	group    sarama.ConsumerGroup
	end      *sessionEnd
}

func newGroupMember(ctx context.Context, s *WatermillSubscriber, sub prefetch.Subscription, topic string) *groupMember {
	m := &groupMember{Subscription: sub, subscriber: s, settings: *s.config.OverwriteSaramaConfig, topic: topic, ctx: ctx}
	if sub.Reader != nil {
		// The alternative is a round trip per message, only to avoid duplicates that the plugin drops anyway.
		m.settings.Consumer.Offsets.AutoCommit.Enable = true
	}
	return m
}

// run stays in the group, reconnecting after errors, until the member's context ends.
func (m *groupMember) run() {
	for m.ctx.Err() == nil {
		if err := m.connect(); err != nil {
			m.backOff(m.subscriber.connectError(err))
			continue
		}
		m.background.Go(func() {
			for err := range m.group.Errors() {
				m.Logger.Error("Sarama internal error", err, m.fields())
			}
		})
		m.consume()
		m.leave()
		m.background.Wait()
	}
}

func (m *groupMember) connect() error {
	client, err := sarama.NewClient(m.subscriber.config.Brokers, &m.settings)
	if err != nil {
		return err
	}
	group, err := sarama.NewConsumerGroupFromClient(m.subscriber.config.ConsumerGroup, client)
	if err != nil {
		_ = client.Close()
		return err
	}
	m.client, m.group = client, group
	return nil
}

// consume runs one session after the other. It asks for a new client only when joining has failed for a whole session
// timeout: a new client has a new member id, and the group would stall until the old one has expired.
func (m *groupMember) consume() {
	var handler sarama.ConsumerGroupHandler = m
	if tracer := m.subscriber.config.Tracer; tracer != nil {
		handler = tracer.WrapConsumerGroupHandler(handler)
	}
	lastSession := time.Now()
	for m.ctx.Err() == nil && time.Since(lastSession) < m.settings.Consumer.Group.Session.Timeout {
		m.end = nil
		err := m.group.Consume(m.ctx, []string{m.topic}, handler)
		if m.end != nil {
			lastSession = time.Now()
			if cause := m.endCause(); err == nil && !isRebalance(cause) {
				err = cause
			}
		}
		if err != nil {
			m.backOff(err)
		}
	}
}

// backOff reports an error, but logs at most one a minute, and waits before the next try.
func (m *groupMember) backOff(err error) {
	if m.ctx.Err() != nil {
		return
	}
	m.Missing(err)
	if time.Since(m.loggedAt) > time.Minute {
		m.loggedAt = time.Now()
		m.Logger.Error("Can't read from Kafka; retrying", err, m.fields())
	}
	async.Pause(m.ctx, max(m.subscriber.config.ReconnectRetrySleep, minReconnectPause))
}

func (m *groupMember) leave() {
	if err := errors.Join(m.group.Close(), m.client.Close()); err != nil {
		m.Logger.Info("Left the group with an error", m.fields().Add(watermill.LogFields{"error": err.Error()}))
	}
}

func (m *groupMember) fields() watermill.LogFields {
	return watermill.LogFields{"topic": m.topic, "consumer_group": m.subscriber.config.ConsumerGroup}
}

// endCause returns why the current session has ended, or nil if it has not or the member is leaving.
func (m *groupMember) endCause() error {
	if m.ctx.Err() != nil {
		return nil
	}
	return m.end.cause()
}

func (m *groupMember) Setup(session sarama.ConsumerGroupSession) error {
	m.end = m.newSessionEnd(session)
	m.Missing(nil)
	return nil
}

func (m *groupMember) Cleanup(sarama.ConsumerGroupSession) error { return nil }

// ConsumeClaim returns when the partition is revoked and its running handlers have finished.
func (m *groupMember) ConsumeClaim(session sarama.ConsumerGroupSession, assigned sarama.ConsumerGroupClaim) error {
	c := &claim{member: m, session: session, partition: assigned.Partition()}
	m.group.Resume(c.name()) // Sarama keeps a partition paused if its buffer was full when the last claim ended.
	queue := c.newDeliverer()
	handling, lose := context.WithCancel(context.WithoutCancel(m.ctx))
	defer lose()
	released := make(chan struct{})
	var delivering sync.WaitGroup
	delivering.Go(func() { queue.Run(handling, released) })

	records := assigned.Messages()
	c.read(records, queue)
	if isLoss(m.endCause()) {
		lose()
	}
	close(released)
	delivering.Wait()
	lose()              // Handlers that have outlasted CloseTimeout must not wait for the draining.
	for range records { // A tracer's forwarding goroutine would block for ever.
	}
	return nil
}

// The texts of sarama.ErrSessionPartitionCountChanged and sarama.ErrSessionConsumeClaimExited, which older versions
// lack. Were they reworded, such a session would count as lost, which is the safe side.
const (
	partitionsAddedText = "kafka: partition count changed for subscribed topic"
	claimExitedText     = "kafka: ConsumeClaim goroutine exited"
)

// probeTimeout is how long handlers keep running while it is unknown whether their partitions have another owner.
const probeTimeout = 3 * time.Second

var (
	errStillMember = errors.New("the session ended without a rebalance: a partition cannot be read, or partitions were added")
	errNoResponse  = errors.New("the group's coordinator does not respond")
)

func isRebalance(cause error) bool {
	return errors.Is(cause, sarama.ErrRebalanceInProgress) || cause != nil && cause.Error() == partitionsAddedText
}

// isLoss reports whether a session has ended in such a way that another instance may have its partitions already.
// Otherwise sarama keeps sending heartbeats until all claims have returned.
func isLoss(cause error) bool {
	isOrderly := cause == nil || isRebalance(cause) || errors.Is(cause, errStillMember) || cause.Error() == claimExitedText
	return !isOrderly
}

// sessionEnd finds out why a session has ended. It is safe for concurrent use.
type sessionEnd struct {
	session sarama.ConsumerGroupSession
	probe   func() error // It asks once for all claims.
}

func (m *groupMember) newSessionEnd(session sarama.ConsumerGroupSession) *sessionEnd {
	return &sessionEnd{session: session, probe: sync.OnceValue(func() error { return m.probe(session) })}
}

// cause returns nil while the session lasts. Older versions of sarama cancel a session without a cause, for a rebalance
// as for an expulsion, so then the coordinator is asked.
func (e *sessionEnd) cause() error {
	cause := context.Cause(e.session.Context())
	if errors.Is(cause, context.Canceled) {
		return e.probe()
	}
	return cause
}

// probe sends a heartbeat in the name of a session that has ended, and returns what the response says about the end.
func (m *groupMember) probe(session sarama.ConsumerGroupSession) error {
	request := &sarama.HeartbeatRequest{
		GroupId: m.subscriber.config.ConsumerGroup, GenerationId: session.GenerationID(), MemberId: session.MemberID(),
	}
	client, result := m.client, make(chan error, 1)
	m.background.Go(func() { result <- heartbeat(client, request) })
	select {
	case err := <-result:
		return err
	case <-time.After(probeTimeout):
		return errNoResponse
	}
}

func heartbeat(client sarama.Client, request *sarama.HeartbeatRequest) error {
	coordinator, err := client.Coordinator(request.GroupId)
	if err != nil {
		return fmt.Errorf("%w: %w", errNoResponse, err)
	}
	response, err := coordinator.Heartbeat(request)
	if err != nil {
		return fmt.Errorf("%w: %w", errNoResponse, err)
	}
	if errors.Is(response.Err, sarama.ErrNoError) {
		return errStillMember
	}
	return response.Err
}
