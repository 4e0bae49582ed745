package envelope

import (
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
)

const (
	// MaxFields is how many metadata fields a new message may have on any broker, without the [Optional] ones that this
	// module adds. From version 1.16, amqp091-go ends a connection that delivers more than 8,192 headers. The difference
	// is room for the fields of the broker and of a dead letter.
	MaxFields = 8000

	// MaxAMQPName is the limit of a header's name in bytes.
	MaxAMQPName = 255

	// MaxAMQPFrame is RabbitMQ's default limit of a frame in bytes. All headers of a message share one frame.
	MaxAMQPFrame = 128 << 10

	// uuidField is the header in which Watermill's marshalers carry the UUID.
	uuidField = "_watermill_message_uuid"
)

// Invalid returns the error for a message that a broker cannot carry.
func Invalid(msg *message.Message, problem string) error {
	return fmt.Errorf("%w: message %.100q: %s", errs.ErrInvalidMessage, msg.UUID, problem)
}

// CheckFieldCount refuses a message with more than [MaxFields], unless it is a dead letter or its requeue.
func CheckFieldCount(topic string, msg *message.Message) error {
	count := len(msg.Metadata)
	if count <= MaxFields || HasFailed(topic, msg) {
		return nil
	}
	for _, field := range Optional {
		if _, isSet := msg.Metadata[field]; isSet {
			count--
		}
	}
	if count <= MaxFields {
		return nil
	}
	return Invalid(msg, fmt.Sprintf("it has %d metadata fields, the limit is %d: move them to the payload", count, MaxFields))
}

// IsAMQPInstruction reports whether RabbitMQ reads a header as further routing keys.
func IsAMQPInstruction(header string) bool { return header == "CC" || header == "BCC" }

// CheckAMQPField refuses a metadata field for which RabbitMQ would close the channel or the connection.
func CheckAMQPField(msg *message.Message, field string) error {
	switch {
	case len(field) > MaxAMQPName:
		return Invalid(msg, fmt.Sprintf("the name of metadata field %.20q… has %d bytes, the limit is %d",
			field, len(field), MaxAMQPName))
	case IsAMQPInstruction(field):
		return Invalid(msg, fmt.Sprintf("metadata field %q is an instruction to the broker: give it another name", field))
	}
	return nil
}

// CheckAMQPHeaders refuses a message that RabbitMQ cannot take from watermill-amqp's own publisher and marshaler.
func CheckAMQPHeaders(msg *message.Message) error {
	const frameOverhead, perField = 28, 6 // in bytes; AMQP 0-9-1, sections 2.3.5.2 and 4.2.6.1
	size := frameOverhead + perField + len(uuidField) + len(msg.UUID)
	for field, value := range msg.Metadata {
		if err := CheckAMQPField(msg, field); err != nil {
			return err
		}
		size += perField + len(field) + len(value)
	}
	if size > MaxAMQPFrame {
		return Invalid(msg, fmt.Sprintf("its headers take %d bytes, the limit is %d", size, MaxAMQPFrame))
	}
	return nil
}

// IsPortable reports whether a message is well within the limits of this module's marshalers for RabbitMQ and Kafka.
// That spares nearly every message a trial run of marshalling.
func IsPortable(msg *message.Message) bool {
	const safeName, safeSize, perField = 128, 64 << 10, 8 // in bytes; the real limits are about twice as high
	size := len(msg.UUID)
	for field, value := range msg.Metadata {
		if len(field) > safeName || IsAMQPInstruction(field) || field == uuidField {
			return false
		}
		size += perField + len(field) + len(value)
	}
	return size <= safeSize
}
