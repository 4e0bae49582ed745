package envelope

import (
	"maps"
	"strings"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"
)

// Metadata fields of a stored message, for what its columns can't hold.
const (
	rawUUID   = "\x00uuid" // a UUID that no text column takes
	noPayload = "\x00nil"  // the payload is nil: on Kafka that is a tombstone, and an empty one is not
)

// maxUUIDColumn is how many bytes the uuid columns take on MySQL.
const maxUUIDColumn = 1<<16 - 1

// WithRawUUID returns a copy of fields that carries a UUID which its column cannot store. [DecodeMessage] restores it.
func WithRawUUID(fields message.Metadata, id string) message.Metadata {
	all := message.Metadata{}
	maps.Copy(all, fields)
	all[rawUUID] = id
	return all
}

// EncodeMessage returns a message as it is stored. All its bytes come back.
func EncodeMessage(id string, fields message.Metadata, payload message.Payload) (uuid string, metadata, content []byte) {
	own := message.Metadata{}
	if len(id) > maxUUIDColumn || !utf8.ValidString(id) || strings.ContainsRune(id, 0) {
		own[rawUUID], id = id, ""
	}
	if payload == nil {
		own[noPayload], payload = "", message.Payload{}
	}
	if len(own) > 0 {
		maps.Copy(own, fields)
		fields = own
	}
	return id, Encode(fields), payload
}

// DecodeMessage returns a message from its columns.
func DecodeMessage(uuid string, metadata, payload []byte) (*message.Message, error) {
	fields, err := Decode(metadata)
	if raw, ok := fields[rawUUID]; ok {
		uuid = raw
		delete(fields, rawUUID)
	}
	if _, ok := fields[noPayload]; ok {
		payload = nil
		delete(fields, noPayload)
	} else if payload == nil { // as a driver reads an empty one
		payload = message.Payload{}
	}
	msg := message.NewMessage(uuid, payload)
	msg.Metadata = fields
	return msg, err
}
