// Package entities finds the entity of a message, for the middlewares and the publishers. Its errors are those of
// package ordering, which package envelope lies below.
package entities

import (
	"errors"
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// Of calls find. It returns [ordering.ErrNoEntity] where that finds nothing.
func Of(msg *message.Message, find func(*message.Message) (string, error)) (string, error) {
	id, err := find(msg)
	if err == nil && id == "" {
		err = errors.New("it is empty")
	}
	if err != nil && !errors.Is(err, ordering.ErrNoEntity) {
		err = fmt.Errorf("%w: %w", ordering.ErrNoEntity, err)
	}
	return id, err
}

// StampKey is the first step of each broker's Publish. It calls [envelope.StampKey], and returns an
// [ordering.KeyError] if that fails, or else the error of [envelope.CheckFieldCount].
func StampKey(topic string, msg *message.Message, find func(*message.Message) (string, error)) error {
	if reason, cause := envelope.StampKey(topic, msg, find); reason != "" {
		return &ordering.KeyError{Topic: topic, UUID: msg.UUID, Reason: reason, Err: cause}
	}
	return envelope.CheckFieldCount(topic, msg)
}
