package recipes

import (
	"bytes"
	"encoding/json"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"google.golang.org/protobuf/proto"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// addCloudEvents deduplicates by an event's source and id. If its subject names the entity, make orderID
// deduplicator.FromCloudEventAttribute("subject"), also in the publisher.
func addCloudEvents(
	router *message.Router, store *deduplicator.Store, publisher message.Publisher, subscriber message.Subscriber,
) {
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, "orders.stock.poison")),
		watermillmw.Timeout(30*time.Second),
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, deduplicator.FromCloudEvent())),
	)
}

// eventData is for middleware.Fingerprint. It returns the same bytes for a CloudEvent in binary and in structured mode,
// although the latter quotes text and may change the spacing of JSON.
func eventData(msg *message.Message) []byte {
	var event struct {
		SpecVersion string          `json:"specversion"`
		Data        json.RawMessage `json:"data"`
		Binary      []byte          `json:"data_base64"`
	}
	data := []byte(msg.Payload)
	if json.Unmarshal(data, &event) == nil && event.SpecVersion != "" {
		data = append(event.Data, event.Binary...)
	}
	var text string
	if json.Unmarshal(data, &text) == nil {
		data = []byte(text)
	}
	var compact bytes.Buffer
	if json.Compact(&compact, data) != nil {
		return data
	}
	return compact.Bytes()
}

// cloudEventExtractors returns the entity, version and time of a CloudEvent with the extension "sequence".
func cloudEventExtractors() (deduplicator.KeyFunc, ordering.VersionFunc, deduplicator.TimeFunc) {
	attribute := deduplicator.FromCloudEventAttribute
	entity := deduplicator.FromParts(attribute("source"), attribute("subject"))
	version := ordering.VersionFrom(attribute("sequence"))                              // for stale rejection; a numeric extension
	published := deduplicator.TimeFromLayout(attribute("time"), time.RFC3339, time.UTC) // for Retention
	return entity, version, published
}

// addDebezium needs the plugin. It reads the changes of a table whose primary key has the columns tenant and id.
func addDebezium(router *message.Router, store *deduplicator.Store) {
	// Needs the plugin, in place of the middlewares. Give the subscriber a HandlerTimeout, such as 30 s.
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
//
// Use sortedProto if you cannot change the producer, as in middleware.Fingerprint(sortedProto(&OrderPlaced{})). Otherwise
// let the producer resend the same bytes, or encode with proto.MarshalOptions{Deterministic: true}.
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
