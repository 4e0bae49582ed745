package amqpshard

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

// consumerTimeout overrides the broker's consumer_timeout on RabbitMQ 4.3, which otherwise requeues overdue messages
// one by one and so reorders them. Earlier versions ignore it and close the channel, which keeps the order.
// Config.HandlerTimeout and heartbeats cover consumers that hang.
const consumerTimeout = 365 * 24 * time.Hour

var errCancelled = errors.New("the broker ended the consumer, or its queue was deleted")

// read delivers the messages of a shard until ctx ends and the reader has settled what it has.
func (s *subscription) read(ctx context.Context, conn *connection, shard int) error {
	responded := conn.within(answerTimeout)
	ch, deliveries, err := consume(conn, s.group.queue(shard), s.config.Prefetch)
	responded()
	if err != nil {
		return err
	}
	s.unread.Delete(shard)
	// This hands the shard over, after the last acknowledgement. After basic.cancel the next
	// consumer would begin behind what was delivered ahead.
	defer conn.closeChannel(ch)
	acked := make(chan uint64, s.config.Prefetch)
	queue := prefetch.NewQueue(s.Subscription, s.toMessage, func(p *prefetched) { acked <- p.DeliveryTag })
	queue.Modified = (*prefetched).modified
	var acknowledging sync.WaitGroup
	acknowledging.Go(func() { // once for all that are there
		for tag := range acked {
			for len(acked) > 0 {
				tag = <-acked
			}
			_ = ch.Ack(tag, true) // an error closes the channel
		}
	})
	handling, lose := context.WithCancelCause(context.WithoutCancel(ctx))
	closed := ch.NotifyClose(make(chan *amqp.Error, 1))
	go func() { // until the channel is closed
		for d := range deliveries {
			s.inspect(&d)
			queue.Add(&prefetched{Delivery: d, checksum: crc32.ChecksumIEEE(d.Body)})
		}
		reason := errCancelled
		if ch.IsClosed() {
			reason = closedError(<-closed)
		}
		lose(reason)
	}()
	queue.Run(handling, ctx.Done())
	close(acked)
	acknowledging.Wait()
	return context.Cause(handling)
}

// consume starts a consumer on a new channel. The prefetch must be equal on all instances: RabbitMQ delivers requeued
// messages first, and a consumer with a smaller prefetch would take a part of them and requeue it behind the rest.
func consume(conn *connection, queue string, window int) (*amqp.Channel, <-chan amqp.Delivery, error) {
	ch, err := conn.Channel()
	if err != nil {
		return nil, nil, fmt.Errorf("open channel: %w", err)
	}
	if err = ch.Qos(window, 0, false); err == nil {
		var deliveries <-chan amqp.Delivery
		arguments := amqp.Table{"x-consumer-timeout": consumerTimeout.Milliseconds()}
		if deliveries, err = ch.Consume(queue, "", false, false, false, false, arguments); err == nil {
			return ch, deliveries, nil
		}
	}
	_ = ch.Close()
	return nil, nil, fmt.Errorf("consume: %w", needs(err, "read", queue))
}

// prefetched is a delivery that waits for its acknowledgement.
type prefetched struct {
	amqp.Delivery
	checksum uint32 // of the body as it arrived
}

func (p *prefetched) modified() bool { return crc32.ChecksumIEEE(p.Body) != p.checksum }

// toMessage returns a new message each time, because a handler may change it and then fail. A prefetching reader holds
// the whole window and copies a payload when it handles it, so it gets the body itself. A subscriber decorator could
// still change that in place, which the checksum reveals.
func (s *subscription) toMessage(p *prefetched) *message.Message {
	msg, _ := Marshaler{}.Unmarshal(p.Delivery) // an error is for a delivery without a tag
	if s.Reader == nil {
		msg.Payload = bytes.Clone(msg.Payload)
	}
	return msg
}
