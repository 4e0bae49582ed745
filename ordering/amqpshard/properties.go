package amqpshard

import (
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
)

// Metadata fields with the AMQP properties of a received message. A field is absent if its property is empty. They
// describe the received message only, so publishing leaves them out.
const (
	TypeMetadata            = "amqpshard_type"
	CorrelationIDMetadata   = "amqpshard_correlation_id"
	ContentTypeMetadata     = "amqpshard_content_type"
	ContentEncodingMetadata = "amqpshard_content_encoding"
	ReplyToMetadata         = "amqpshard_reply_to"
	AppIDMetadata           = "amqpshard_app_id"

	// RoutingKeyMetadata is the routing key that another producer chose. It is absent for the keys that select a shard.
	RoutingKeyMetadata = "amqpshard_routing_key"
)

func isProperty(field string) bool {
	switch field {
	case TypeMetadata, CorrelationIDMetadata, ContentTypeMetadata, ContentEncodingMetadata, ReplyToMetadata,
		AppIDMetadata, RoutingKeyMetadata:
		return true
	}
	return false
}

func copyProperties(metadata message.Metadata, d *amqp.Delivery) {
	key := d.RoutingKey
	if isShardKey(key) {
		key = plain(d.Headers[RoutingKeyMetadata]) // Rerouting keeps the original key in this header.
	}
	for _, property := range [...]struct{ field, value string }{
		{TypeMetadata, d.Type},
		{CorrelationIDMetadata, d.CorrelationId},
		{ContentTypeMetadata, d.ContentType},
		{ContentEncodingMetadata, d.ContentEncoding},
		{ReplyToMetadata, d.ReplyTo},
		{AppIDMetadata, d.AppId},
		{RoutingKeyMetadata, key},
	} {
		if property.value != "" {
			metadata[property.field] = property.value
		}
	}
}
