//go:build unix

package manyhandlers_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

// fields is the payload of every command and event. A message that a handler publishes inherits Order and Round.
type fields struct {
	ID, Order string
	Round     int
	Version   int `json:",omitempty"`
}

// The commands share one topic, and the events another.
type (
	placeOrder fields
	payOrder   fields
	shipOrder  fields

	orderPlaced    fields
	orderPaid      fields
	orderShipped   fields
	statusChanged  fields
	carrierBooked  fields
	shipmentListed fields
	noteAdded      fields // No handler takes it.

	customerNotified fields // It has a topic of its own, which nobody reads.
)

type payload interface {
	placeOrder | payOrder | shipOrder | orderPlaced | orderPaid | orderShipped |
		statusChanged | carrierBooked | shipmentListed | noteAdded | customerNotified
}

func newMessage[T payload](order string, round int) T {
	return T(fields{ID: messageName(marshaler.Name(new(T)), order, round), Order: order, Round: round})
}

func messageName(kind, order string, round int) string {
	return fmt.Sprint(kind, "/", order, "/", round)
}

const (
	handlerCount = 25
	viewCount    = 17 // The views only record an event. They take orderPlaced, orderPaid and orderShipped in turn.
	shards       = 2  // one for each instance
)

var (
	messageID = deduplicator.FromJSON("ID")
	orderID   = deduplicator.FromJSON("Order")
)

// settings is what an instance gets from the test.
type settings struct {
	Prefix, BrokerURL, DSN string
	Name                   string // its application_name in PostgreSQL
	WatermillClients       bool
}

func TestMain(m *testing.M) {
	child.Main(func(encoded []byte, report func(string)) error {
		var s settings
		if err := errors.Join(json.Unmarshal(encoded, &s), s.serve(report)); err != nil {
			return err
		}
		report("closed")
		os.Exit(0)
		return nil
	})
	m.Run()
}

// serve runs an instance until SIGTERM.
func (s *settings) serve(report func(string)) error {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	connection := must(pgx.ParseConfig(s.DSN))
	connection.RuntimeParams["application_name"] = s.Name
	db := pgxstore.OpenDB(*connection)
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20)
	store := must(deduplicator.Open(ctx, db))
	publisher, subscriber, err := broker.Open(s.BrokerURL, broker.Config{
		Group: s.Prefix + "-warehouse-status", Shards: shards, Key: orderID, MessageType: marshaler.NameFromMessage,
		Topics: map[string][]string{s.Prefix + ".events": s.eventReaders(), s.Prefix + ".unread": {}},

		WatermillClients: s.WatermillClients,
		WatermillAMQP:    func(c *amqp.Config) { c.Consume.Qos.PrefetchCount = 100 }, // Concurrency needs more than 1.
	}, logger)
	if err != nil {
		return err
	}
	outbox := deduplicator.NewOutbox(store, publisher)
	router := message.NewDefaultRouter(logger)
	router.AddPlugin(plugin.SignalsHandler, outbox.Plugin)
	protect(router, store, publisher, subscriber, s.Prefix+".warehouse.poison", nil, nil)
	version, status := ordering.VersionFromJSON("Version"), middleware.Handlers("warehouse-status")
	router.AddMiddleware(must(middleware.NewStaleRejection(store, orderID, version, status)))
	if err := s.addHandlers(router, subscriber, newBus(outbox.Publisher(), s.Prefix)); err != nil {
		return err
	}
	ready := fmt.Sprint("ready with handlers: ", len(router.Handlers()))
	go func() {
		for subscriber.Ready(ctx) != nil {
			time.Sleep(pollInterval)
		}
		report(ready)
	}()
	return errors.Join(router.Run(ctx), subscriber.Close(), publisher.Close(), db.Close())
}

// eventReaders returns the consumer groups of the events, which handlers can publish before all of them have subscribed.
func (s *settings) eventReaders() []string {
	handlers := []string{"status", "carriers", "shipments", "notices", "history"}
	for i := range viewCount {
		handlers = append(handlers, fmt.Sprint("view", i))
	}
	return s.groupsOf(handlers...)
}

func (s *settings) groupsOf(handlers ...string) (groups []string) {
	for _, handler := range handlers {
		groups = append(groups, s.Prefix+"-warehouse-"+handler)
	}
	return groups
}

// protect has the guide's recipe for a handler that waits for another event. tests/meta keeps the two equal.
func protect(
	router *message.Router, store *deduplicator.Store,
	publisher message.Publisher, subscriber message.Subscriber, poisonTopic string, handled, ignored map[string][]string,
) {
	waiting := []string{"warehouse-shipments"} // the handlers or event groups that wait
	router.AddPlugin(middleware.Deduplicate(store, messageID, middleware.Handlers(waiting...), middleware.AnyOrder(),
		middleware.Concurrency(16), middleware.Retry(middleware.RetryPolicy{MaxBackoff: 10 * time.Second})))

	others := middleware.ExceptHandlers(waiting...)
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, poisonTopic, others)),
		watermillmw.Timeout(30*time.Second),
		onlyTypes(handled, ignored),
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(16), others)),
		must(middleware.NewDeduplication(store, messageID, others)),
	)
}

// onlyTypes is a copy of the guide's middleware.
func onlyTypes(handled, ignored map[string][]string) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			handler, name := message.HandlerNameFromCtx(msg.Context()), marshaler.NameFromMessage(msg)
			switch {
			case handled[handler] == nil, slices.Contains(handled[handler], name):
				return next(msg)
			case slices.Contains(ignored[handler], name):
				return nil, nil
			}
			return nil, middleware.Permanent(fmt.Errorf("unknown type %q: add its handler or alias, and requeue", name))
		}
	}
}

// newBus returns a bus that sends each type of message, including the commands, to its topic.
func newBus(publisher message.Publisher, prefix string) *cqrs.EventBus {
	return must(cqrs.NewEventBusWithConfig(publisher, cqrs.EventBusConfig{
		Marshaler: marshaler,
		GeneratePublishTopic: func(p cqrs.GenerateEventPublishTopicParams) (string, error) {
			switch p.Event.(type) {
			case placeOrder, payOrder, shipOrder:
				return prefix + ".commands", nil
			case customerNotified:
				return prefix + ".unread", nil
			}
			return prefix + ".events", nil
		},
	}))
}

func (s *settings) addHandlers(router *message.Router, subscriber *broker.Subscriber, bus *cqrs.EventBus) error {
	commands := must(cqrs.NewCommandProcessorWithConfig(router, cqrs.CommandProcessorConfig{
		Marshaler: marshaler,
		GenerateSubscribeTopic: func(cqrs.CommandProcessorGenerateSubscribeTopicParams) (string, error) {
			return s.Prefix + ".commands", nil
		},
		SubscriberConstructor: func(p cqrs.CommandProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			return subscriber.ForGroup(s.Prefix+"-"+p.HandlerName, p.CommandName)
		},
	}))
	events := must(cqrs.NewEventProcessorWithConfig(router, cqrs.EventProcessorConfig{
		Marshaler: marshaler,
		GenerateSubscribeTopic: func(cqrs.EventProcessorGenerateSubscribeTopicParams) (string, error) {
			return s.Prefix + ".events", nil
		},
		SubscriberConstructor: func(p cqrs.EventProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			return subscriber.ForGroup(s.Prefix+"-"+p.HandlerName, p.EventName)
		},
	}))
	groups := must(cqrs.NewEventGroupProcessorWithConfig(router, cqrs.EventGroupProcessorConfig{
		Marshaler: marshaler,
		GenerateSubscribeTopic: func(cqrs.EventGroupProcessorGenerateSubscribeTopicParams) (string, error) {
			return s.Prefix + ".events", nil
		},
		SubscriberConstructor: func(p cqrs.EventGroupProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			var types []string
			for _, handler := range p.EventGroupHandlers {
				types = append(types, marshaler.Name(handler.NewEvent()))
			}
			return subscriber.ForGroup(s.Prefix+"-"+p.EventGroupName, types...)
		},
	}))
	for i := range viewCount {
		name := fmt.Sprint("warehouse-view", i)
		must(events.AddHandler([]cqrs.EventHandler{
			cqrs.NewEventHandler(name, record[orderPlaced]),
			cqrs.NewEventHandler(name, record[orderPaid]),
			cqrs.NewEventHandler(name, record[orderShipped]),
		}[i%3]))
	}
	return errors.Join(
		commands.AddHandlers(
			cqrs.NewCommandHandler("warehouse-place", publishing[orderPlaced](bus, record[placeOrder])),
			cqrs.NewCommandHandler("warehouse-pay", publishing[orderPaid](bus, record[payOrder])),
			cqrs.NewCommandHandler("warehouse-ship", publishing[orderShipped](bus, record[shipOrder])),
		),
		events.AddHandlers(
			cqrs.NewEventHandler("warehouse-status", record[statusChanged]),
			cqrs.NewEventHandler("warehouse-carriers", record[carrierBooked]),
			cqrs.NewEventHandler("warehouse-shipments", publishing[shipmentListed](bus, listShipment)),
			cqrs.NewEventHandler("warehouse-notices", publishing[customerNotified](bus, record[shipmentListed])),
		),
		groups.AddHandlersGroup("warehouse-history",
			cqrs.NewGroupEventHandler(record[orderPlaced]),
			cqrs.NewGroupEventHandler(record[orderPaid]),
			cqrs.NewGroupEventHandler(record[orderShipped]),
		),
	)
}

// record inserts the effect "HANDLER TYPE/ORDER/ROUND". It then fails if the table faults lists that effect.
func record[T payload](ctx context.Context, received *T) error {
	f, handler := fields(*received), message.HandlerNameFromCtx(ctx)
	var isPermanent sql.NullBool
	err := middleware.Tx(ctx).QueryRowContext(ctx,
		"INSERT INTO effects VALUES ($1) RETURNING (SELECT is_permanent FROM faults WHERE effect = $1)",
		handler+" "+messageName(marshaler.Name(received), f.Order, f.Round)).Scan(&isPermanent)
	switch {
	case isPermanent.Bool:
		return middleware.Permanent(errors.New("the order is refused"))
	case isPermanent.Valid:
		return errors.New("the handler has a bug")
	}
	return err
}

// publishing returns a handler that publishes an Out and then calls next. Each attempt's output has a new ID, so an
// output that survives a failed attempt causes a second effect.
func publishing[Out, In payload](bus *cqrs.EventBus, next func(context.Context, *In) error) func(context.Context, *In) error {
	return func(ctx context.Context, received *In) error {
		output := fields(*received)
		output.ID = watermill.NewUUID()
		if err := bus.Publish(ctx, Out(output)); err != nil {
			return err
		}
		return next(ctx, received)
	}
}

// listShipment is the read model that fails until another handler's event has taken effect.
func listShipment(ctx context.Context, event *orderShipped) error {
	var booking string
	err := middleware.Tx(ctx).QueryRowContext(ctx, "SELECT effect FROM effects WHERE effect = $1",
		"warehouse-carriers "+messageName("carrierBooked", event.Order, event.Round)).Scan(&booking)
	if err != nil {
		return fmt.Errorf("find the carrier: %w", err)
	}
	return record(ctx, event)
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
