package amqpshard

import (
	"fmt"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

// A dead letter is the only copy of a failed message once Publish has returned nil, because the original is then acked.

// reportDeadLetters passes the result of a Publish to the deliveries whose dead letters are among messages.
func reportDeadLetters(messages []*message.Message, err error) error {
	if err == nil {
		envelope.ConfirmDeadLetters(messages...)
		return nil
	}
	for _, msg := range messages {
		if envelope.IsDeadLetter(msg.Metadata) {
			prefetch.Keep(msg.Context())
		}
	}
	return err
}

// fitReason cuts a dead letter's reason to the room that its other headers leave in a frame.
func fitReason(p amqp.Publishing, frameMax int) {
	reason, _ := p.Headers[envelope.PoisonedReason].(string)
	if reason == "" {
		return
	}
	if excess := headerFrameSize(p) + brokerHeaders - frameMax; excess > 0 {
		p.Headers[envelope.PoisonedReason] = strings.ToValidUTF8(reason[:max(0, len(reason)-excess)], "")
	}
}

// sendToQueues sends a batch that has a dead letter, and fails unless a queue has stored each of those. watermill-amqp
// cannot do that: it ignores returned messages, which the broker confirms like any other.
func (p *WatermillPublisher) sendToQueues(ch *amqp.Channel, frameMax int, to destination, batch []prepared) (err error) {
	exchange, key := p.config.Exchange.GenerateName(to.topic), p.config.Publish.GenerateRoutingKey(to.topic)
	if p.config.Publish.Transactional {
		err = ch.Tx()
	} else {
		err = ch.Confirm(false)
	}
	switch {
	case err != nil:
		return err
	case to.hasTarget():
		err = to.checkTarget(ch)
	case exchange != "":
		err = p.config.TopologyBuilder.ExchangeDeclare(ch, exchange, p.config)
	}
	// The broker returns a message before it confirms that message or its transaction.
	returned := ch.NotifyReturn(make(chan amqp.Return, len(batch)))
	for i := 0; i < len(batch) && err == nil && len(returned) == 0; i++ {
		publishing := batch[i].take()
		fitReason(publishing, frameMax)
		mandatory := batch[i].isDeadLetter
		if to.hasTarget() {
			exchange, key, mandatory = to.exchange(), to.routingKey(publishing), true
		}
		var confirmation *amqp.DeferredConfirmation // nil in a transaction
		confirmation, err = ch.PublishWithDeferredConfirm(exchange, key, mandatory, false, publishing)
		if confirmation != nil && !confirmation.Wait() {
			err = fmt.Errorf("the broker has not confirmed message %q", batch[i].uuid)
		}
	}
	if err == nil && p.config.Publish.Transactional {
		err = ch.TxCommit()
	}
	if err == nil && len(returned) > 0 {
		return fmt.Errorf("no queue has taken the dead letter: %w", ErrNoGroup)
	}
	return err
}
