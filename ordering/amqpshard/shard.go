package amqpshard

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

// prefetchCount is how many messages of a shard the broker delivers ahead. It must be the same for all
// instances at all times: RabbitMQ deals out first what a consumer has given back, and a smaller
// window would take a part of that and put it behind the rest.
const prefetchCount = prefetch.Window

var errCancelled = errors.New("the broker ended the consumer, or its queue was deleted")

// read delivers the messages of a shard until ctx ends and the reader has settled what it has.
func (s *subscription) read(ctx context.Context, conn *connection, shard int) error {
	ch, deliveries, err := consume(conn, s.group.queue(shard))
	if err != nil {
		return err
	}
	s.unread.Delete(shard)
	// This hands the shard over, after the last acknowledgement. After basic.cancel the next
	// consumer would begin behind what was delivered ahead.
	defer conn.closeChannel(ch)
	acked := make(chan uint64, prefetchCount)
	queue := prefetch.NewQueue(s.Subscription, toMessage, func(d amqp.Delivery) { acked <- d.DeliveryTag })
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
			queue.Add(d)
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

func consume(conn *connection, queue string) (*amqp.Channel, <-chan amqp.Delivery, error) {
	defer conn.within(answerTimeout)()
	ch, err := conn.Channel()
	if err != nil {
		return nil, nil, fmt.Errorf("open channel: %w", err)
	}
	if err = ch.Qos(prefetchCount, 0, false); err == nil {
		var deliveries <-chan amqp.Delivery
		if deliveries, err = ch.Consume(queue, "", false, false, false, false, nil); err == nil {
			return ch, deliveries, nil
		}
	}
	_ = ch.Close()
	return nil, nil, fmt.Errorf("consume: %w", err)
}

// toMessage returns a new message each time, because a handler may change it and then fail.
func toMessage(d amqp.Delivery) *message.Message {
	d.Body = bytes.Clone(d.Body)
	msg, _ := Marshaler{}.Unmarshal(d) // an error is for a delivery without a tag
	return msg
}
