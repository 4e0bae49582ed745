package amqpshard

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"

	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

var errNoMessage = errors.New("it returned neither a message nor an error")

// decode returns a delivery as the user's marshaler reads it. It returns nil if it has nacked an unreadable one, or if
// ctx has ended. Where messages are read ahead, later ones would overtake a requeued one, so it retries instead.
func (s *session) decode(ctx context.Context, shard int, in intake, d *amqp.Delivery, acks *acks) *message.Message {
	for {
		msg, err := unmarshal(in.marshaler, *d)
		if err == nil && msg != nil {
			return msg
		}
		err = cmp.Or(err, errNoMessage)
		err = fmt.Errorf("the marshaler cannot read a message: %w", text.Loggable(err))
		s.complain("Cannot unmarshal a message", err, nil)
		if in.consume.NoRequeueOnNack {
			s.warn("messages that the marshaler cannot read are rejected, and lost unless the queue has a dead-letter " +
				"exchange; the log has the error")
			acks.nack(d.DeliveryTag, false)
			return nil
		}
		s.warn("a message that the marshaler cannot read holds up its queue; the log has the error. Fix the marshaler, " +
			"or set config.Consume.NoRequeueOnNack and a dead-letter exchange")
		s.unread.Store(shard, err)
		retry := async.Pause(ctx, repairPause)
		s.unread.CompareAndDelete(shard, err)
		if !retry {
			return nil
		}
		if !in.readsAhead {
			acks.nack(d.DeliveryTag, true)
			return nil
		}
	}
}

// unmarshal falls back to headers as text. watermill-amqp's marshalers refuse all others, such as the counter that a
// quorum queue adds to a redelivered message.
func unmarshal(marshaler stock.Marshaler, d amqp.Delivery) (*message.Message, error) {
	attempt := d
	attempt.Body = bytes.Clone(d.Body) // A marshaler may decrypt in place, and then fail.
	msg, err := marshaler.Unmarshal(attempt)
	if err == nil {
		return msg, nil
	}
	attempt.Headers, attempt.Body = make(amqp.Table, len(d.Headers)), bytes.Clone(d.Body)
	changed := false
	for name, value := range d.Headers {
		_, isText := value.(string)
		changed = changed || !isText
		if isText || !isReserved(name) || name == DeliveryCountMetadata {
			attempt.Headers[name] = plain(value)
		}
	}
	if !changed {
		return nil, err
	}
	return marshaler.Unmarshal(attempt)
}
