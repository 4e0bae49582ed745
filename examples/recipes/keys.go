package recipes

import (
	"bytes"
	"encoding/json"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"google.golang.org/protobuf/proto"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func addCloudEvents(
	router *message.Router, store *deduplicator.Store, publisher message.Publisher, subscriber message.Subscriber,
) {
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, "orders.stock.poison")),
		must(middleware.NewDeduplication(store, deduplicator.FromCloudEvent())),
	)
}

// addCloudEventsInBothModes is for a topic on which one event can arrive in binary and in structured mode.
func addCloudEventsInBothModes(
	router *message.Router, store *deduplicator.Store, publisher message.Publisher, subscriber message.Subscriber,
) {
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, "orders.stock.poison")),
		must(middleware.NewDeduplication(store, deduplicator.FromCloudEvent(), middleware.Fingerprint(eventData))),
	)
}

// eventData returns the data of a CloudEvent, which is the same in both modes.
func eventData(msg *message.Message) []byte {
	var event struct {
		SpecVersion string          `json:"specversion"`
		Data        json.RawMessage `json:"data"`
		Binary      []byte          `json:"data_base64"`
	}
	if json.Unmarshal(msg.Payload, &event) != nil || event.SpecVersion == "" {
		return msg.Payload
	}
	return append(event.Data, event.Binary...)
}

// cloudEventExtractors returns what RejectStale and Retention read from a CloudEvent with the extension "sequence".
func cloudEventExtractors() (deduplicator.KeyFunc, ordering.VersionFunc, deduplicator.TimeFunc) {
	attribute := deduplicator.FromCloudEventAttribute
	entity := deduplicator.FromParts(attribute("source"), attribute("subject"))
	version := ordering.VersionFrom(attribute("sequence"))                              // for RejectStale; a numeric extension
	published := deduplicator.TimeFromLayout(attribute("time"), time.RFC3339, time.UTC) // for Retention
	return entity, version, published
}

// addDebezium reads the changes of a table whose primary key has the columns tenant and id.
func addDebezium(router *message.Router, store *deduplicator.Store) {
	key, row := deduplicator.FromDebezium("tenant", "id"), deduplicator.FromDebeziumRow("tenant", "id")
	router.AddMiddleware(skipTombstones)
	router.AddPlugin(middleware.Deduplicate(store, key, middleware.Fingerprint(nil), middleware.KeepOrder(row)))
}

// skipTombstones acks the record without an event that follows each delete.
//
// If you have changed Debezium Server's null.value, add that value here.
func skipTombstones(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		if isTombstone(msg.Payload) {
			return nil, nil
		}
		return next(msg)
	}
}

func isTombstone(payload []byte) bool {
	switch string(bytes.TrimSpace(payload)) {
	case "", "null", "default": // Debezium Server sends "default" to RabbitMQ and Redis.
		return true
	}
	var envelope map[string]json.RawMessage
	isEnvelope := json.Unmarshal(payload, &envelope) == nil && len(envelope) == 2 && envelope["schema"] != nil
	return isEnvelope && string(envelope["payload"]) == "null"
}

// sortedProto returns a function for middleware.Fingerprint that encodes a Protobuf payload again, with its maps sorted.
// Kind is any message of the payload's type. A map that this type does not declare stays as it came. The encoding can
// change with the schema or the Protobuf library, and a duplicate from before such a change is then a conflict.
func sortedProto(kind proto.Message) func(*message.Message) []byte {
	return func(msg *message.Message) []byte {
		event := kind.ProtoReflect().New().Interface()
		if proto.Unmarshal(msg.Payload, event) != nil {
			return msg.Payload
		}
		sorted, err := proto.MarshalOptions{Deterministic: true}.Marshal(event)
		if err != nil {
			return msg.Payload
		}
		return sorted
	}
}
