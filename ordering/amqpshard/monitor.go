package amqpshard

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/ThreeDotsLabs/watermill"
	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

// manyRequeues is more than one rolling deploy usually causes.
const manyRequeues = 3

var errUnread = errors.New("nobody reads it: publish with amqpshard.NewPublisher, and run the old subscriber until it is empty")

func (s *session) warn(text string) { s.Warn("RabbitMQ " + s.name + ": " + text) }

// inspect warns if a delivery shows that the broker may drop or reorder messages.
func (s *session) inspect(d *amqp.Delivery) {
	requeues, _ := d.Headers[DeliveryCountMetadata].(int64)
	if requeues >= manyRequeues && !s.policiesSafe.Load() {
		s.warn(fmt.Sprintf("messages were requeued %d times or more, and a delivery-limit policy would drop them "+
			"unhandled; override it (docs/rabbitmq.md), and set ManagementURL to check for one", manyRequeues))
	}
	if d.Priority != 0 {
		s.warn("a producer sets the priority property, by which RabbitMQ 4 reorders messages; publish without it")
	}
	if d.Expiration != "" {
		s.warn("a producer sets the expiration property, so messages in a backlog are dropped; publish without it")
	}
}

// watchTopic restores the topic's exchange and the group's binding to it, whose deletion the broker does not report.
// Finding the exchange proves nothing: its owner or another group may have declared it again, without the binding.
// AMQP cannot list bindings, so this binds again. That is a write on the broker, so only one instance does it.
func (s *subscription) watchTopic(ctx context.Context, conn *connection) {
	key := sync.OnceValue(func() string { return topicBindingKey(s.group.declareTopic(conn)) })
	bypassDenied := false // The broker logs every denied request.
	for async.Pause(ctx, lookPause) {
		if !s.hasFirstShard.Load() {
			continue
		}
		if !bypassDenied {
			bypassDenied = isRefused(s.group.bindBypass(conn, key()), amqp.AccessRefused, "")
		}
		if err := s.group.bind(conn, key()); isRefused(err, amqp.NotFound, "") {
			s.redeclare(conn)
		}
	}
}

// checkBypass returns why the group cannot receive messages that have the heartbeats' routing key, or nil.
func (s *subscription) checkBypass(conn *connection) error {
	defer conn.within(declareTimeout)()
	err := s.group.bindBypass(conn, topicBindingKey(s.group.declareTopic(conn)))
	if !isRefused(err, amqp.AccessRefused, "") {
		return nil
	}
	return fmt.Errorf("messages with the routing key %q are lost unless another user has declared %q: %w",
		membersKey, s.group.bypass(), err)
}

func (s *subscription) redeclare(conn *connection) {
	if err := s.group.declare(conn); err != nil && !conn.IsClosed() {
		s.complain("Cannot restore a deleted exchange or queue, retrying", err, nil)
	}
}

// findUnread says once that messages wait in a queue that is named after the topic, and that nobody reads it. There a
// publisher of watermill-amqp may send them.
func (s *subscription) findUnread(ctx context.Context, conn *connection) {
	for {
		ch, err := conn.Channel()
		if err != nil {
			return
		}
		queue, err := ch.QueueDeclarePassive(s.group.topic, true, false, false, false, nil)
		if err != nil { // there is none, and the broker has closed the channel
			return
		}
		conn.closeChannel(ch)
		if queue.Messages > 0 && queue.Consumers == 0 {
			s.Logger.Error("Messages wait in an old queue", errUnread, watermill.LogFields{"queue": queue.Name, "messages": queue.Messages})
			return
		}
		if !async.Pause(ctx, lookPause) {
			return
		}
	}
}
