package middleware_test

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	stock "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func refusingOnce() *topic {
	refused := false
	return &topic{refuse: func(*message.Message) error {
		if refused {
			return nil
		}
		refused = true
		return errors.New("refused")
	}}
}

func TestOutputThatAMiddlewareReplacesIsNeverPublishedPlain(t *testing.T) {
	t.Parallel()
	r, out := sqliteRig(t), refusingOnce()
	r.router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			outputs, err := next(msg)
			for i, plain := range outputs {
				outputs[i] = event("sealed " + plain.Metadata["event_id"])
			}
			return outputs, err
		}
	})
	r.answer(out, confirm, middleware.KeepOrder(ordering.FromMetadata("order_id")))
	r.publish("orders", event("1", "order_id", "7"), event("2", "order_id", "7"))
	r.await(0, "SELECT COUNT(*) FROM output_messages")
	if got := out.await(t, 2); !slices.Equal(got, []string{"sealed confirmed 1", "sealed confirmed 2"}) {
		t.Errorf("published %q", got)
	}
}

func TestOutputIsPublishedAfterPoisonQueueAcks(t *testing.T) {
	t.Parallel()
	r, out := sqliteRig(t), &topic{}
	r.router.AddMiddleware(must(stock.PoisonQueue(&topic{}, "poison"))(t), func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			_, err := next(msg)
			return nil, errors.Join(err, errors.New("the audit log is down"))
		}
	})
	r.answer(out, confirm)
	r.publish("orders", event("1"))
	if got := out.await(t, 1); got[0] != "confirmed 1" {
		t.Errorf("published %q", got)
	}
}

func TestResentOutputKeepsItsDelay(t *testing.T) {
	t.Parallel()
	r, out := sqliteRig(t), refusingOnce()
	publisher := must(delay.NewPublisher(out, delay.PublisherConfig{AllowNoDelay: true}))(t)
	r.answer(publisher, func(msg *message.Message) ([]*message.Message, error) {
		reminder := event("reminder")
		reminder.SetContext(delay.WithContext(msg.Context(), delay.For(time.Hour)))
		return []*message.Message{reminder}, effect(msg)
	}, middleware.PassDelays())
	r.publish("orders", event("1"))
	out.await(t, 1)
	if got := out.messages()[0].Metadata[delay.DelayedForKey]; got != time.Hour.String() {
		t.Errorf("the delay is %q", got)
	}
}
