package middleware_test

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// placed is an event and a command of Watermill's cqrs component.
type placed struct{ EventID string }

// cqrsRig has the plugin on a router to which processors add their handlers.
func cqrsRig(t *testing.T) *rig {
	t.Helper()
	r := sqliteRig(t)
	r.router.AddPlugin(deduplicate(r.store, deduplicator.FromJSON("EventID")))
	return r
}

// write is the effect of a handler.
func write(handler string) func(context.Context, *placed) error {
	return func(ctx context.Context, event *placed) error {
		_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO effects (id, n) VALUES ('"+handler+" "+event.EventID+"', 1)")
		return err
	}
}

// writeAndFail writes each time, and fails after the first time.
func writeAndFail(handler string) func(context.Context, *placed) error {
	var calls atomic.Int64
	return func(ctx context.Context, event *placed) error {
		if err := write(handler)(ctx, event); err != nil || calls.Add(1) > 1 {
			return err
		}
		return errors.New("fails after its write")
	}
}

// publishTwice sends two events and a copy of each, and returns the number of effects.
func (r *rig) publishTwice() int {
	r.Helper()
	for _, id := range []string{"1", "2", "1", "2"} {
		r.publish("placed", must(cqrs.JSONMarshaler{GenerateName: cqrs.StructName}.Marshal(placed{id}))(r.T))
	}
	return r.count("SELECT COUNT(*) FROM effects")
}

// Each event handler has a key and a transaction of its own.
func TestEventProcessor(t *testing.T) {
	t.Parallel()
	r := cqrsRig(t)
	processor := must(cqrs.NewEventProcessorWithConfig(r.router, cqrs.EventProcessorConfig{
		GenerateSubscribeTopic: func(p cqrs.EventProcessorGenerateSubscribeTopicParams) (string, error) { return p.EventName, nil },
		SubscriberConstructor:  func(cqrs.EventProcessorSubscriberConstructorParams) (message.Subscriber, error) { return r.broker, nil },
		Marshaler:              cqrs.JSONMarshaler{GenerateName: cqrs.StructName},
	}))(t)
	noError(t, processor.AddHandlers(cqrs.NewEventHandler("stock", writeAndFail("stock")), cqrs.NewEventHandler("mail", write("mail"))))
	r.run(r.router)
	if n := r.publishTwice(); n != 4 {
		t.Errorf("%d effects, want one for each of two handlers and two events", n)
	}
}

// The handlers of a group share a key and a transaction: when one fails, what the others
// wrote is rolled back, and all run again.
func TestEventGroupProcessor(t *testing.T) {
	t.Parallel()
	r := cqrsRig(t)
	processor := must(cqrs.NewEventGroupProcessorWithConfig(r.router, cqrs.EventGroupProcessorConfig{
		GenerateSubscribeTopic: func(cqrs.EventGroupProcessorGenerateSubscribeTopicParams) (string, error) { return "placed", nil },
		SubscriberConstructor: func(cqrs.EventGroupProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			return r.broker, nil
		},
		Marshaler: cqrs.JSONMarshaler{GenerateName: cqrs.StructName},
	}))(t)
	noError(t, processor.AddHandlersGroup("shop", cqrs.NewGroupEventHandler(write("stock")), cqrs.NewGroupEventHandler(writeAndFail("mail"))))
	r.run(r.router)
	if n := r.publishTwice(); n != 4 {
		t.Errorf("%d effects, want one for each of two handlers and two events", n)
	}
}

// AckCommandHandlingErrors hides the handler's error, so that half an effect is committed. The
// package documentation warns of it.
func TestCommandProcessor(t *testing.T) {
	t.Parallel()
	for ackErrors, want := range map[bool]int{false: 4, true: 3} {
		t.Run(fmt.Sprint(ackErrors), func(t *testing.T) {
			t.Parallel()
			r := cqrsRig(t)
			processor := must(cqrs.NewCommandProcessorWithConfig(r.router, cqrs.CommandProcessorConfig{
				GenerateSubscribeTopic: func(p cqrs.CommandProcessorGenerateSubscribeTopicParams) (string, error) { return p.CommandName, nil },
				SubscriberConstructor: func(cqrs.CommandProcessorSubscriberConstructorParams) (message.Subscriber, error) {
					return r.broker, nil
				},
				Marshaler:                cqrs.JSONMarshaler{GenerateName: cqrs.StructName},
				AckCommandHandlingErrors: ackErrors,
			}))(t)
			first := writeAndFail("first half")
			if err := processor.AddHandlers(cqrs.NewCommandHandler("place", func(ctx context.Context, command *placed) error {
				if err := first(ctx, command); err != nil {
					return err
				}
				return write("second half")(ctx, command)
			})); err != nil {
				t.Fatal(err)
			}
			r.run(r.router)
			if n := r.publishTwice(); n != want {
				t.Errorf("%d halves of two effects, want %d", n, want)
			}
		})
	}
}

// An event that a command's handler publishes on the bus leaves with the handler's effect, and not without it.
func TestEventBusInAHandler(t *testing.T) {
	t.Parallel()
	r := cqrsRig(t)
	outbox := deduplicator.NewOutbox(r.store, r.broker)
	r.router.AddPlugin(outbox.Plugin)
	marshaler := cqrs.JSONMarshaler{GenerateName: cqrs.StructName}
	bus := must(cqrs.NewEventBusWithConfig(outbox.Publisher(), cqrs.EventBusConfig{
		GeneratePublishTopic: func(cqrs.GenerateEventPublishTopicParams) (string, error) { return "sold", nil },
		Marshaler:            marshaler,
	}))(t)
	processor := must(cqrs.NewCommandProcessorWithConfig(r.router, cqrs.CommandProcessorConfig{
		GenerateSubscribeTopic: func(p cqrs.CommandProcessorGenerateSubscribeTopicParams) (string, error) { return p.CommandName, nil },
		SubscriberConstructor: func(cqrs.CommandProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			return r.broker, nil
		},
		Marshaler: marshaler,
	}))(t)
	effect := writeAndFail("place")
	if err := processor.AddHandlers(cqrs.NewCommandHandler("place", func(ctx context.Context, command *placed) error {
		return errors.Join(bus.Publish(ctx, command), effect(ctx, command))
	})); err != nil {
		t.Fatal(err)
	}
	sold := must(r.broker.Subscribe(t.Context(), "sold"))(t)
	r.run(r.router)
	published := make(chan int, 1)
	go func() { published <- r.publishTwice() }()
	for range 2 {
		wait.Receive(t, "an event on the topic sold", sold).Ack()
	}
	if n := wait.Receive(t, "the acks of the commands", published); n != 2 {
		t.Errorf("%d effects, want 2", n)
	}
	r.await(0, "SELECT COUNT(*) FROM output_messages")
	select {
	case msg := <-sold:
		t.Errorf("an event too many: %s", msg.Payload)
	default:
	}
	if err := bus.Publish(t.Context(), placed{"3"}); !errors.Is(err, deduplicator.ErrInvalidOption) {
		t.Errorf("outside of a handler: %v", err)
	}
}
