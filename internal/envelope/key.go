package envelope

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope/extract"
	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
)

// MaxKeyLength is ordering.MaxKeyLength.
const MaxKeyLength = 255

// CheckKey returns the reason why key can't be a partition key, or "".
func CheckKey(key string) string {
	switch {
	case key == "":
		return "no partition key: set the metadata field " + PartitionKey + ", or Key in the broker's Config"
	case len(key) > MaxKeyLength:
		return fmt.Sprintf("partition key has %d bytes, the limit is %d", len(key), MaxKeyLength)
	case !utf8.ValidString(key):
		return "partition key is not valid UTF-8"
	}
	return ""
}

// EntityOf calls find. It returns ordering.ErrNoEntity where that finds nothing.
func EntityOf(msg *message.Message, find func(*message.Message) (string, error)) (string, error) {
	id, err := find(msg)
	if err == nil && id == "" {
		err = errors.New("it is empty")
	}
	if err != nil && !errors.Is(err, errs.ErrNoEntity) {
		err = fmt.Errorf("%w: %w", errs.ErrNoEntity, err)
	}
	return id, err
}

// StampKey is the first step of each broker's Publish. It sets [PartitionKey] to the entity that find returns. It keeps a
// key that the message already has, unless a handler has copied that key with its input. A nil find accepts only messages
// that have their key. If the message has no usable key, StampKey leaves it unchanged, and returns an ordering.KeyError.
// Otherwise it returns the error of [CheckFieldCount].
//
// A dead letter may have failed for lack of an entity, and would be redelivered for ever if it were refused. It gets the
// key [NoEntity], which is replaced when it is published again with an entity.
func StampKey(topic string, msg *message.Message, find func(*message.Message) (string, error)) error {
	value := msg.Metadata.Get(PartitionKey)
	hasFailed := IsPoisoned(msg.Metadata) || PurposeOf(topic, msg) != NewMessage
	isMissing := value == "" || value == NoEntity && msg.Metadata[UnusableKey] == ""
	if find != nil && hasFailed && isMissing {
		// A panic of find may be why the message has failed, and must not keep it from the poison queue.
		value = cmp.Or(extract.Try(find, msg), value)
	} else if find != nil && !hasFailed && (isMissing || Inherited(msg.Metadata)) {
		own, err := find(msg)
		switch {
		case err == nil && own != "":
			value = own
		case err != nil && value == "":
			return errs.NewKeyError(topic, msg.UUID, "key function failed", err)
		}
	}
	if reason := CheckKey(value); reason != "" {
		if !hasFailed {
			return errs.NewKeyError(topic, msg.UUID, reason, nil)
		}
		if value != "" && value == msg.Metadata[PartitionKey] && PurposeOf(topic, msg) != NewMessage {
			Set(msg, UnusableKey, value)
		}
		value = NoEntity
	}
	if msg.Metadata[PartitionKey] != value {
		Set(msg, PartitionKey, value)
	}
	return CheckFieldCount(topic, msg)
}

// ForPublish returns the copies to which a broker's Publish gives their keys. They share payload, metadata and context with
// the messages, so change them only with [Set]. A key on the caller's message would count as the caller's choice, and send
// a copy for another entity to the wrong shard. The caller may also be publishing that message elsewhere at the same time.
func ForPublish(messages []*message.Message) []*message.Message {
	copies := make([]*message.Message, len(messages))
	for i, msg := range messages {
		copies[i] = &message.Message{UUID: msg.UUID, Metadata: msg.Metadata, Payload: msg.Payload}
		copies[i].SetContext(msg.Context())
	}
	return copies
}

// PublishWithKeys takes the place of [ForPublish] in a decorator, whose inner publisher may keep the messages or change them.
// It calls publish with messages to which stampKey has given their keys, unless that fails for one of them.
func PublishWithKeys(
	topic string, messages []*message.Message,
	stampKey func(topic string, msg *message.Message) error, publish func(topic string, keyed ...*message.Message) error,
) error {
	keyed := make([]*message.Message, len(messages))
	for i, msg := range messages {
		own := message.NewMessageWithContext(msg.Context(), msg.UUID, msg.Payload)
		own.Metadata = msg.Metadata // A new key comes with a new map.
		if err := stampKey(topic, own); err != nil {
			return err
		}
		keyed[i] = msg
		if own.Metadata[PartitionKey] != msg.Metadata[PartitionKey] {
			keyed[i] = own
		}
	}
	err := publish(topic, keyed...)
	for i, msg := range messages {
		if keyed[i] != msg {
			takeChanges(msg, keyed[i])
		}
	}
	return err
}

// takeChanges gives msg the changes that a publisher has made to its copy, except for the partition key. A retry needs
// them, because they can be an event's id or a producer's number.
func takeChanges(msg, published *message.Message) {
	fields := maps.Clone(published.Metadata)
	delete(fields, PartitionKey)
	if key, had := msg.Metadata[PartitionKey]; had && fields != nil {
		fields[PartitionKey] = key
	}
	// Write nothing without a change, because the caller may be publishing msg elsewhere at the same time.
	if msg.UUID != published.UUID || !bytes.Equal(msg.Payload, published.Payload) || !maps.Equal(msg.Metadata, fields) {
		msg.UUID, msg.Payload, msg.Metadata = published.UUID, published.Payload, fields
	}
}
