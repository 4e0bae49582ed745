package outbox

import (
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// CheckReturned returns an error for a handler's output that publisher would refuse under any setting of its broker.
// Once stored, such an output would stop the later outputs of its entity for good. The message stays unchanged.
func CheckReturned(o *Outbox, publisher message.Publisher, topic string, msg *message.Message) error {
	if o == nil {
		return nil
	}
	own := clone(msg.Context(), &message.Message{UUID: msg.UUID, Metadata: msg.Metadata})
	if !envelope.IsPortable(own) || o.traits.MaxAttributes > 0 {
		// The output is near a limit, so the fields that storing adds can decide.
		envelope.Stamp(own, o.table.now())
		o.saveContext(own.Context(), own)
	}
	return o.checkSendable(publisher, topic, own)
}

// checkSendable asks each layer of publisher about msg, down to a decorator that may change the metadata. What such a
// decorator passes on is unknown, as when it packs the fields or removes some.
func (o *Outbox) checkSendable(publisher message.Publisher, topic string, msg *message.Message) error {
	for layer := range routerbind.Publishers(publisher) {
		if stamper, ok := layer.(keyStamper); ok {
			if err := stamper.StampKey(topic, msg); errors.Is(err, errs.ErrInvalidMessage) {
				return err
			}
		}
		if decorator, ok := layer.(opaqueDecorator); ok {
			return o.checkSendable(decorator.Decorated(), topic, msg)
		}
		if !keepsMetadata(reflect.TypeOf(layer)) {
			return o.checkForThirdParty(layer, topic, msg)
		}
	}
	return nil
}

// keepsMetadata reports whether a type of publisher is known to remove and rename no metadata field.
func keepsMetadata(publisher reflect.Type) bool {
	const components = "github.com/ThreeDotsLabs/watermill/components/"
	return isDeclaredIn(publisher, components+"metrics", components+"delay", text.Module+"ordering", text.Module+"internal/")
}

// isDeclaredIn reports whether the path of a type's package has one of the prefixes, and is not that of a test.
func isDeclaredIn(publisher reflect.Type, prefixes ...string) bool {
	if publisher.Kind() == reflect.Pointer {
		publisher = publisher.Elem()
	}
	hasPrefix := func(prefix string) bool { return strings.HasPrefix(publisher.PkgPath(), prefix) }
	return slices.ContainsFunc(prefixes, hasPrefix) && !strings.HasSuffix(publisher.PkgPath(), "_test")
}

// checkForThirdParty applies the limits of a publisher that is not this module's, unless it only decorates another.
func (o *Outbox) checkForThirdParty(publisher message.Publisher, topic string, msg *message.Message) error {
	switch {
	case reflect.TypeOf(publisher) != o.traits.Type:
		return nil
	case o.traits.HasAMQPHeaders:
		return errors.Join(envelope.CheckFieldCount(topic, msg), envelope.CheckAMQPHeaders(msg))
	case o.traits.MaxAttributes > 0 && o.traits.HasTooManyAttributes(o.fit(msg)):
		return envelope.Invalid(msg, fmt.Sprintf(tooManyAttributes, o.traits.MaxAttributes))
	}
	return nil
}

const tooManyAttributes = "it needs more than %d message attributes, one for each metadata field and one for the UUID, " +
	"so SQS refuses it and SNS discards it for subscriptions with raw delivery: use fewer fields, or give the publisher " +
	"a Marshaler of your own type, which packs them unless all subscriptions can do without raw delivery"

// FitMetadata returns messages as SQS and SNS accept them, if o publishes there. The given messages stay unchanged. It
// returns an error for a message that SNS would confirm and then discard, which so stays stored.
//
// It runs at publish time, not when a message is stored, so that it also fixes stored messages that the broker has been
// refusing.
func FitMetadata(o *Outbox, messages []*message.Message) ([]*message.Message, error) {
	if !o.traits.RefusesEmpty {
		return messages, nil
	}
	fitted := make([]*message.Message, len(messages))
	for i, msg := range messages {
		fitted[i] = o.fit(msg)
		if o.traits.DiscardsExcess && o.traits.HasTooManyAttributes(fitted[i]) {
			return nil, envelope.Invalid(msg, fmt.Sprintf(tooManyAttributes, o.traits.MaxAttributes))
		}
	}
	return fitted, nil
}

// fit returns a copy of msg without empty fields, and without as many of this module's fields as the limit requires.
func (o *Outbox) fit(msg *message.Message) *message.Message {
	own := msg.Copy()
	own.SetContext(msg.Context())
	// SQS and SNS refuse empty fields. Dropping them is safe, because Metadata.Get returns "" for a missing field too.
	maps.DeleteFunc(own.Metadata, func(_, value string) bool { return value == "" })
	for _, field := range envelope.Optional {
		if o.traits.HasTooManyAttributes(own) {
			delete(own.Metadata, field)
		}
	}
	return own
}
