package failure

import (
	"errors"
	"fmt"
	"regexp"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
)

// PoisonQueue is where a [Handling] stores dead letters.
type PoisonQueue struct {
	Topic     string
	Group     string // The consumer group that owns the queue, if that is known.
	Publisher message.Publisher
	Traits    routerbind.PublisherTraits

	// Create makes sure that the queue exists, if the service can do that.
	Create func() error
}

// aboutSize matches the errors with which brokers and their clients refuse a large message. They share no error value,
// and a wrong guess costs only a part of the reason.
var aboutSize = regexp.MustCompile(`(?i)large|too long|size|bytes|maximum payload`)

func (q *PoisonQueue) isTooLarge(err error) bool {
	return aboutSize.MatchString(strings.ReplaceAll(err.Error(), q.Topic, ""))
}

// store publishes the dead letter of msg, and returns nil only if a queue has it.
func (q *PoisonQueue) store(msg *message.Message, reason string) error {
	var err error
	if q.Traits.DropsUnrouted {
		// Someone may have deleted the queue, and the publish would then succeed without storing anything.
		err = q.Create()
	}
	if err == nil {
		err = q.publish(msg, reason)
	}
	if err == nil {
		return nil
	}
	remedy := "check that the broker is available, that the queue exists and that the service may write to it"
	if q.isTooLarge(err) {
		remedy = "if the dead letter is too large, raise the size limits of the poison topic and its publisher"
	}
	if !q.Traits.DropsUnrouted && !plain.IsBeingStopped(msg.Context()) {
		err = errors.Join(err, q.Create()) // If the queue was missing, the next publish finds it.
	}
	return fmt.Errorf("cannot publish message to poison queue %q (%s): %w", q.Topic, remedy, err)
}

// publish shortens the reason for as long as the dead letter is refused for its size.
func (q *PoisonQueue) publish(msg *message.Message, reason string) error {
	for {
		err := q.Publisher.Publish(q.Topic, q.deadLetter(msg, reason))
		if err == nil || len(reason) <= 1 || !q.isTooLarge(err) {
			return err
		}
		reason = strings.ToValidUTF8(reason[:max(1, len(reason)/4)], "?")
	}
}

// deadLetter returns a new message for each publish, because a publisher may change what it gets.
func (q *PoisonQueue) deadLetter(msg *message.Message, reason string) *message.Message {
	letter := envelope.NewDeadLetter(msg, reason)
	// Drop fields while the dead letter has too many attributes. SQS would refuse it, and SNS would discard it.
	for _, field := range envelope.PoisonedFields {
		if q.Traits.HasTooManyAttributes(letter) {
			delete(letter.Metadata, field)
		}
	}
	return letter
}
