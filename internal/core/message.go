package core

import (
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
)

// encode returns a message as it is stored. All its bytes come back.
func encode(id string, fields message.Metadata, payload message.Payload) (uuid string, metadata, content []byte) {
	return envelope.EncodeMessage(id, fields, payload)
}

// Decode returns a message from its columns.
func Decode(uuid string, metadata, payload []byte) (*message.Message, error) {
	return envelope.DecodeMessage(uuid, metadata, payload)
}
