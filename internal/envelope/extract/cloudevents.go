package extract

import (
	"bytes"
	"errors"
	"fmt"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

// bindingPrefixes start the names of attributes in binary mode: on Kafka; on HTTP, NATS and Google Pub/Sub; and in the
// two spellings of AMQP. MQTT has no prefix.
var bindingPrefixes = []string{"ce_", "ce-", "cloudEvents_", "cloudEvents:"}

var specVersionPath = WrappedPath("specversion")

// CloudEventAttribute returns a context attribute of a CloudEvent. It never reads the event's data.
func CloudEventAttribute(msg *message.Message, name string) (string, error) {
	if hasContentType(msg, "application/cloudevents-batch") {
		return "", errors.New("the message is a batch of CloudEvents: publish one event per message")
	}

	// Check the content type before the attribute headers, which a service may have copied from the event that it consumed.
	if !hasContentType(msg, "application/cloudevents+json") {
		if prefixes := prefixesInUse(msg.Metadata); len(prefixes) > 0 {
			return binaryAttribute(msg.Metadata, prefixes, name)
		}
	}

	// Without this check, the data of a binary event whose headers were lost could pass for the attributes.
	switch _, err := specVersionPath.Read(msg.Payload); {
	case errors.Is(err, ErrTooLarge):
		return "", err
	case err != nil:
		return "", fmt.Errorf("the message is not a CloudEvent: it needs a header such as ce-specversion, which the "+
			"subscriber must copy into the metadata, or the structured mode in JSON, but %w", err)
	}
	value, err := WrappedPath(name).Read(msg.Payload)
	return value.Text, err
}

// amqpContentType is amqpshard.ContentTypeMetadata, the field into which that subscriber copies the AMQP property.
const amqpContentType = "amqpshard_content_type"

// hasContentType reports whether a header or the AMQP property gives the message one of CloudEvents' media types.
//
// A service that copies its input's metadata can pass the AMQP property on to a binary event for another broker. So
// the property counts only if the payload can be a structured event or a batch.
func hasContentType(msg *message.Message, mediaType string) bool {
	for field, value := range msg.Metadata {
		if !strings.HasPrefix(strings.ToLower(strings.TrimSpace(value)), mediaType) {
			continue
		}
		isHeader := strings.EqualFold(withoutSeparators.Replace(field), "contenttype")
		if isHeader || field == amqpContentType && bytes.Contains(msg.Payload, []byte(`"specversion"`)) {
			return true
		}
	}
	return false
}

// prefixesInUse returns the prefixes under which a message has a specversion. The empty prefix counts only if there is
// no other, because applications have headers such as "id" of their own.
func prefixesInUse(metadata message.Metadata) []string {
	has := func(name string) bool {
		value, err := header(metadata, name)
		return value != "" || err != nil
	}
	var prefixes []string
	for _, prefix := range bindingPrefixes {
		if has(prefix + "specversion") {
			prefixes = append(prefixes, prefix)
		}
	}
	if len(prefixes) == 0 && has("specversion") {
		return []string{""}
	}
	return prefixes
}

func binaryAttribute(metadata message.Metadata, prefixes []string, name string) (string, error) {
	names := make([]string, len(prefixes))
	for i, prefix := range prefixes {
		names[i] = prefix + name
	}
	value, err := header(metadata, names...)
	if err != nil || value != "" {
		return value, err
	}
	return "", fmt.Errorf("the CloudEvent is in binary mode, and its header %q is missing or empty", names[0])
}

// header returns the value that a message has under any of names, ignoring case, or "". Differing values are an error.
func header(metadata message.Metadata, names ...string) (string, error) {
	var found string
	for field, value := range metadata {
		for _, name := range names {
			if value == "" || !strings.EqualFold(field, name) {
				continue
			}
			if found != "" && found != value {
				return "", fmt.Errorf("the header %q has different values in different spellings: "+
					"the producer must not copy it from another message", names[0])
			}
			found = value
		}
	}
	return found, nil
}
