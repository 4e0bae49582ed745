package deduplicator

import (
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/extract"
)

// FromCloudEvent returns a KeyFunc that identifies a CloudEvent by its source and id, joined like [FromParts]. It reads
// them with [FromCloudEventAttribute], so an event has the same key in every mode and binding. Add
// middleware.Fingerprint(nil) if one event can arrive in both modes, since the payloads differ.
func FromCloudEvent() KeyFunc {
	return FromParts(FromCloudEventAttribute("source"), FromCloudEventAttribute("id"))
}

// FromCloudEventAttribute returns a KeyFunc that reads a context attribute of a CloudEvent, such as "subject" or an
// extension. It never takes a field of the event's data for an attribute.
//
// In binary mode it reads the header with the prefix ce_, ce-, cloudEvents_ or cloudEvents:, or with none as on MQTT,
// in any case. The value is not percent-decoded. In structured mode it reads the JSON payload. The content type
// application/cloudevents+json means structured mode, and otherwise a specversion header means binary mode.
//
// It returns [ErrNoKey] for a missing attribute, for headers that disagree, for a batch, and for a message that has
// no specversion.
func FromCloudEventAttribute(name string) KeyFunc {
	return func(msg *message.Message) (string, error) {
		value, err := extract.CloudEventAttribute(msg, name)
		if err != nil {
			return "", extract.Failure(ErrNoKey, err)
		}
		return value, nil
	}
}
