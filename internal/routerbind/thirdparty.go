package routerbind

import (
	"context"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
)

// Third-party subscribers are recognized by package path and read by reflection, so that the plugin links none of
// their clients. The tests in tests/pubsubs check every field name against the real packages.
const (
	natsModule = "github.com/ThreeDotsLabs/watermill-nats/"
	sqlModule  = "github.com/ThreeDotsLabs/watermill-sql/"

	sqliteModule = "github.com/ThreeDotsLabs/watermill-sqlite/"

	defaultNATSAckWait = 30 * time.Second
	maxDecorators      = 16 // also ends the search in a cycle of decorators
)

const (
	warnAutoAck = "the JetStream subscriber acks automatically, so messages that arrive during shutdown can be lost: " +
		"add nats.ManualAck() to JetStreamConfig.SubscribeOptions"
	warnUnknownAckWait = "the AckWaitTimeout of this version of watermill-nats cannot be read and is taken to be 30s: " +
		"set middleware.AckDeadline if it is shorter"
	warnQueueBatch = "watermill-sql's queue schema acks the rest of a batch when one message misses the ack deadline, " +
		"which loses those messages: set SubscriberConfig.AckDeadline to 0, or the schema's SubscribeBatchSize to 1"
	warnSQLite = "watermill-sqlite can skip a message that waits for its ack, as in a database outage, and then loses it: " +
		"use another Pub/Sub, such as sqlshard or watermill-sql"
)

// Traits is what the plugin needs to know about a third-party subscriber.
type Traits struct {
	// AckDeadline is the time after which the subscriber abandons a message whose context announces no deadline.
	// Such a message must be nacked earlier. Zero means that messages may wait.
	AckDeadline time.Duration

	// HasTx says that messages carry a transaction of the subscriber, under a key that [IsSubscriberTxKey] knows.
	HasTx bool

	// CloseFirst says that the subscriber can panic if a subscription's context ends before Close is called.
	CloseFirst bool

	// SharedQueue says that the broker spreads one queue's messages over all instances, in no order.
	SharedQueue bool

	// ServesHTTP says that it is watermill-http, whose messages have an [HTTPStatus] and whose channels close only in Close.
	ServesHTTP bool

	// CountsReceives says that the broker dead-letters a message that was received too often, for whatever reason.
	CountsReceives bool

	// Warnings name the settings under which the subscriber loses messages, each with its remedy.
	Warnings []string
}

// WarningsFor returns all warnings for a plugin with the given middleware.AckDeadline, which is 0 if it has none.
func (t Traits) WarningsFor(ackDeadline time.Duration) []string {
	if t.CountsReceives && ackDeadline > 0 {
		return append(slices.Clip(t.Warnings), warnReceiveCount)
	}
	return t.Warnings
}

// Inspect returns the traits of sub, or of the subscriber that it decorates. An unknown subscriber has none.
func Inspect(sub message.Subscriber) Traits {
	current := concreteValue(reflect.ValueOf(sub))
	for range maxDecorators {
		if current.Kind() != reflect.Struct {
			break
		}
		if traits, known := subscriberTraits(current.Type().PkgPath(), current); known {
			return traits
		}
		current = decorated[message.Subscriber](current)
	}
	return Traits{}
}

func subscriberTraits(path string, sub reflect.Value) (_ Traits, known bool) {
	switch {
	case strings.HasPrefix(path, natsModule):
		return natsTraits(sub), true
	case strings.HasPrefix(path, sqlModule):
		return sqlTraits(sub), true
	case strings.HasPrefix(path, amqpModule):
		return amqpTraits(sub), true
	case strings.HasPrefix(path, httpModule):
		return Traits{ServesHTTP: true}, true
	case strings.HasPrefix(path, awsModule):
		return Traits{CountsReceives: true}, true
	case strings.HasPrefix(path, sqliteModule):
		return Traits{Warnings: []string{warnSQLite}}, true
	}
	return Traits{}, false
}

// IsSubscriberTxKey reports whether key is the context key that watermill-sql's TxFromContext looks up.
func IsSubscriberTxKey(key any) bool {
	value := reflect.ValueOf(key)
	return value.Kind() == reflect.String && value.String() == "tx" &&
		strings.HasPrefix(value.Type().PkgPath(), sqlModule)
}

func natsTraits(sub reflect.Value) Traits {
	jetStream := nestedField(sub, "config", "JetStream")
	if disabled := nestedField(jetStream, "Disabled"); disabled.IsValid() && !disabled.IsZero() {
		return Traits{CloseFirst: true} // Core NATS never redelivers, so a nack would only drop the message sooner.
	}

	traits := Traits{AckDeadline: defaultNATSAckWait, CloseFirst: true}
	ackWait := nestedField(sub, "config", "AckWaitTimeout") // package nats
	if !ackWait.IsValid() {
		ackWait = nestedField(sub, "ackWait") // package jetstream
	}
	if ackWait.CanInt() {
		traits.AckDeadline = time.Duration(ackWait.Int())
	} else {
		traits.Warnings = append(traits.Warnings, warnUnknownAckWait)
	}

	options := nestedField(jetStream, "SubscribeOptions")
	if options.Kind() == reflect.Slice && !hasManualAck(options) {
		traits.Warnings = append(traits.Warnings, warnAutoAck)
	}
	return traits
}

// hasManualAck looks for the closure that nats.ManualAck returns. Its name contains that of its parent function,
// also when the parent is inlined.
func hasManualAck(options reflect.Value) bool {
	for i := range options.Len() {
		option := concreteValue(options.Index(i))
		if option.Kind() == reflect.Func && strings.Contains(runtime.FuncForPC(option.Pointer()).Name(), ".ManualAck.") {
			return true
		}
	}
	return false
}

// sqlTraits reports no AckDeadline: watermill-sql puts its deadline into the context, and a nack does not renew it.
func sqlTraits(sub reflect.Value) Traits {
	deadline := nestedField(sub, "config", "AckDeadline")
	batchSize := nestedField(sub, "config", "SchemaAdapter", "SubscribeBatchSize")

	isQueue := nestedField(sub, "config", "OffsetsAdapter", "DeleteOnAck").IsValid()
	waitsForever := deadline.CanInt() && deadline.Int() == 0
	readsOneRow := batchSize.CanInt() && batchSize.Int() == 1
	if isQueue && !waitsForever && !readsOneRow {
		return Traits{HasTx: true, Warnings: []string{warnQueueBatch}}
	}
	return Traits{HasTx: true}
}

// decorated returns the first field of a decorator that implements the interface I, or the zero Value.
func decorated[I any](decorator reflect.Value) reflect.Value {
	for i := range decorator.NumField() {
		if inner := decorator.Field(i); inner.Type().Implements(reflect.TypeFor[I]()) {
			return concreteValue(inner)
		}
	}
	return reflect.Value{}
}

// nestedField follows a path of field names. It returns the zero Value if one of them is missing or nil.
func nestedField(value reflect.Value, path ...string) reflect.Value {
	for _, name := range path {
		if value.Kind() != reflect.Struct {
			return reflect.Value{}
		}
		declared, found := value.Type().FieldByName(name)
		if !found {
			return reflect.Value{}
		}
		next, err := value.FieldByIndexErr(declared.Index)
		if err != nil {
			return reflect.Value{}
		}
		value = concreteValue(next)
	}
	return value
}

func concreteValue(value reflect.Value) reflect.Value {
	for value.Kind() == reflect.Pointer || value.Kind() == reflect.Interface {
		value = value.Elem()
	}
	return value
}

const (
	amqpModule = "github.com/ThreeDotsLabs/watermill-amqp/"

	warnNoConfirms = "the handler's watermill-amqp publisher does not wait for the broker, so a lost connection " +
		"loses the messages that the handler returns: set Publish.ConfirmDelivery in its config"
)

// amqpTraits takes a queue to be shared only if the config shows it. A custom topology builder may declare a single
// active consumer itself, and an auto-delete queue usually belongs to one instance.
func amqpTraits(sub reflect.Value) Traits {
	config := nestedField(sub, "config")
	builder, arguments := nestedField(config, "TopologyBuilder"), nestedField(config, "Queue", "Arguments")
	if !builder.IsValid() || !strings.HasPrefix(builder.Type().PkgPath(), amqpModule) || arguments.Kind() != reflect.Map {
		return Traits{}
	}
	hasOneConsumer := isTrue(concreteValue(arguments.MapIndex(reflect.ValueOf("x-single-active-consumer")))) ||
		isTrue(nestedField(config, "Consume", "Exclusive")) ||
		isTrue(nestedField(config, "Queue", "Exclusive")) || isTrue(nestedField(config, "Queue", "AutoDelete"))
	return Traits{SharedQueue: !hasOneConsumer}
}

// PublisherWarnings names the settings under which pub, or the publisher that it decorates, loses messages.
func PublisherWarnings(pub message.Publisher) []string {
	current := concreteValue(reflect.ValueOf(pub))
	for range maxDecorators {
		if current.Kind() != reflect.Struct {
			break
		}
		if strings.HasPrefix(current.Type().PkgPath(), amqpModule) {
			settings := nestedField(current, "config", "Publish")
			waits := isTrue(nestedField(settings, "ConfirmDelivery")) || isTrue(nestedField(settings, "Transactional"))
			if settings.IsValid() && !waits {
				return []string{warnNoConfirms}
			}
			break
		}
		current = decorated[message.Publisher](current)
	}
	return nil
}

func isTrue(value reflect.Value) bool { return value.Kind() == reflect.Bool && value.Bool() }

// The tests in tests/cloud check the field names against the real packages.
const (
	awsModule    = "github.com/ThreeDotsLabs/watermill-aws/"
	googleModule = "github.com/ThreeDotsLabs/watermill-googlecloud"

	warnPausedKeys = "after one refused publish, the watermill-googlecloud publisher refuses that ordering key until " +
		"the process restarts: set EnableMessageOrderingAutoResumePublishOnError in its config"
	warnReceiveCount = "with an ack deadline, SQS delivers message after message during a database outage, until its " +
		"redrive policy moves them to the dead-letter queue: remove middleware.AckDeadline"
)

// PublisherTraits is what an outbox needs to know about a third-party publisher.
type PublisherTraits struct {
	// RefusesEmpty says that the broker refuses a message with an empty metadata value.
	RefusesEmpty bool

	// MaxAttributes is how many message attributes the broker takes, where each metadata field and the UUID become one.
	// It is 0 if there is no limit, or if a custom marshaler decides about the attributes.
	MaxAttributes int

	// Parameters are metadata fields that do not become attributes.
	Parameters []string

	// Warnings name the settings under which stored messages get stuck, each with its remedy.
	Warnings []string
}

// InspectPublisher returns the traits of pub, or of the publisher that it decorates. An unknown publisher has none.
func InspectPublisher(pub message.Publisher) PublisherTraits {
	current := concreteValue(reflect.ValueOf(pub))
	for range maxPublisherDepth {
		if current.Kind() != reflect.Struct {
			break
		}
		if traits, known := publisherTraits(current.Type().PkgPath(), current); known {
			return traits
		}
		current = decorated[message.Publisher](current)
	}
	return PublisherTraits{}
}

func publisherTraits(path string, pub reflect.Value) (traits PublisherTraits, known bool) {
	config := nestedField(pub, "config")
	switch {
	case strings.HasPrefix(path, awsModule):
		traits.RefusesEmpty = true
		marshaler := nestedField(config, "Marshaler")
		if marshaler.IsValid() && marshaler.Type().PkgPath() == pub.Type().PkgPath() {
			traits.MaxAttributes = 10 // SNS has that limit for raw delivery to SQS, which Watermill's subscriber needs.
		}
		if path == awsModule+"sns" {
			traits.Parameters = []string{"MessageGroupId", "MessageDeduplicationId"}
		}
	case strings.HasPrefix(path, googleModule):
		resumes := isTrue(nestedField(config, "EnableMessageOrderingAutoResumePublishOnError"))
		if isTrue(nestedField(config, "EnableMessageOrdering")) && !resumes {
			traits.Warnings = []string{warnPausedKeys}
		}
	default:
		return traits, false
	}
	return traits, true
}

const (
	httpModule = "github.com/ThreeDotsLabs/watermill-http"

	firstErrorStatus = 400
)

// HTTPStatus is a status that was given to watermill-http's SetResponseStatusCode. That function puts it into the
// context of a message, but handlers get a copy of the one that the subscriber looks at. The zero value is no status.
type HTTPStatus struct {
	key  any
	code int
}

// HTTPStatusOf returns the status that was last set on msg. The context key is private, so it is recognized by its
// package and by its value, an int.
func HTTPStatusOf(msg *message.Message) HTTPStatus {
	current := concreteValue(reflect.ValueOf(msg.Context()))
	for range maxContextDepth {
		if current.Kind() != reflect.Struct {
			break
		}
		key, value := nestedField(current, "key"), nestedField(current, "val") // as context.WithValue names them
		if key.Kind() == reflect.Struct && strings.HasPrefix(key.Type().PkgPath(), httpModule) && value.Kind() == reflect.Int {
			return HTTPStatus{key: reflect.Zero(key.Type()).Interface(), code: int(value.Int())}
		}
		current = parentContext(current)
	}
	return HTTPStatus{}
}

// Set sets the status on msg. Unless the message is safe, it sets only an error status: a handler reports success
// before its transaction is committed, and a sender that is told so does not send the message again.
func (s HTTPStatus) Set(msg *message.Message, isSafe bool) {
	if s.key != nil && (isSafe || s.code >= firstErrorStatus) {
		msg.SetContext(context.WithValue(msg.Context(), s.key, s.code))
	}
}

const (
	kafkaModule = "github.com/ThreeDotsLabs/watermill-kafka/"

	maxContextDepth = 256 // also ends the search in a cycle of contexts
)

// KafkaPartitionKey returns the key under which watermill-kafka has put a message's partition into ctx, or nil if the
// message is not from there. The key is private, so it is recognized by its package and by its value, an int32. It is
// the same for all messages.
func KafkaPartitionKey(ctx context.Context) any {
	current := concreteValue(reflect.ValueOf(ctx))
	for range maxContextDepth {
		if current.Kind() != reflect.Struct {
			break
		}
		key, value := nestedField(current, "key"), nestedField(current, "val") // as context.WithValue names them
		if key.CanInt() && strings.HasPrefix(key.Type().PkgPath(), kafkaModule) && value.Kind() == reflect.Int32 {
			usable := reflect.New(key.Type()).Elem() // A value from a private field cannot become an interface.
			usable.SetInt(key.Int())
			return usable.Interface()
		}
		current = parentContext(current)
	}
	return nil
}

// parentContext returns the first context among the fields of a struct and of those that it embeds, or the zero Value.
func parentContext(ctx reflect.Value) reflect.Value {
	for _, field := range reflect.VisibleFields(ctx.Type()) {
		if field.Type == reflect.TypeFor[context.Context]() {
			parent, _ := ctx.FieldByIndexErr(field.Index) // It is the zero Value behind a nil pointer.
			return concreteValue(parent)
		}
	}
	return reflect.Value{}
}
