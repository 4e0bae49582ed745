package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// order is an event of one.
type order struct {
	Number   int
	Event    string
	Customer string
	Total    float64
	Scan     int `json:",omitzero"` // of its parcel, counted from 1
}

func (o order) id() string { return fmt.Sprint("order-", o.Number) }

// partner is the marketplace through which the order came.
func (o order) partner() string {
	if o.Number%6 == 0 {
		return "acme"
	}
	return "globex"
}

func (o order) message(uuid string) *message.Message {
	payload, _ := json.Marshal(o) // numbers and texts
	msg := message.NewMessage(uuid, payload)
	msg.Metadata = message.Metadata{"event_id": fmt.Sprintf("%d-%s", o.Number, o.Event), "order_id": o.id(), "partner": o.partner()}
	if o.Scan > 0 {
		msg.Metadata.Set("scan", fmt.Sprint(o.Scan))
	}
	return msg
}

// shop has the handlers, each with its own trouble.
type shop struct {
	store        *deduplicator.Store
	outbox       *deduplicator.Outbox
	outageEnds   time.Time
	addressFixed atomic.Bool
	calls        *ledger.Ledger
	courierIsUp  atomic.Bool
}

// publish stores a further event of an order in the handler's transaction.
func (s *shop) publish(ctx context.Context, topic, uuid string, o order) error {
	msg := o.message(uuid)
	msg.Metadata.Set(ordering.PartitionKeyMetadata, o.id())
	return s.outbox.Publish(ctx, middleware.Tx(ctx), topic, msg)
}

func (s *shop) stock(ctx context.Context, o order) error {
	if o.Number%100 != 8 || o.Event != "shipped" {
		return nil
	}
	o.Event = "freight-booked"
	return s.publish(ctx, "freight", watermill.NewUUID(), o)
}

func (s *shop) billing(ctx context.Context, o order) error {
	timeout := "timeout-" + o.id()
	switch {
	case o.Event == "placed":
		o.Event = "expired"
		return s.publish(delay.WithContext(ctx, delay.For(30*time.Minute)), "timeouts", timeout, o)
	case o.Event != "paid":
		return nil
	case o.Number%7 == 3 && time.Now().Before(s.outageEnds):
		return fmt.Errorf("charge %s: payment provider: 503 Service Unavailable", o.id())
	}
	_, err := deduplicator.CancelScheduled(ctx, s.store, middleware.Tx(ctx), timeout)
	return err
}

func (s *shop) mail(_ context.Context, o order) error {
	switch {
	case o.Number == 1 && o.Event == "placed":
		return middleware.Permanent(errors.New("the order has no address"))
	case o.Number == 5 && o.Event == "paid" && !s.addressFixed.Swap(true): // by the time somebody retries it
		return middleware.Permanent(errors.New("the address has no @"))
	}
	return nil
}

func (s *shop) refund(_ context.Context, o order) error {
	if o.Total < 0 {
		return middleware.Permanent(errors.New("the total is negative"))
	}
	return nil
}

func (s *shop) tracking(_ context.Context, o order) error {
	if o.Scan == 1 && (o.Number == 14 || o.Number == 16) {
		return middleware.Permanent(errors.New("the depot is unknown"))
	}
	return nil
}

// pickup calls a courier that has no idempotency keys, so only a person can find out what became of a lost call.
func (s *shop) pickup(ctx context.Context, o order) error {
	if o.Number != 18 {
		return nil
	}
	_, err := ledger.Do(ctx, s.calls, ledger.AskOperator("pickup"), o.Number, func(context.Context, string) (string, error) {
		if !s.courierIsUp.Swap(true) {
			return "", errors.New("book the courier: timeout awaiting the response")
		}
		return "booking-18", nil
	})
	return err
}

func (s *shop) webhook(_ context.Context, o order) error {
	if o.partner() == "acme" && time.Now().Before(s.outageEnds) {
		return errors.New("post to the partner: 502 Bad Gateway")
	}
	return nil
}

// withoutFreight is a broker on which somebody forgot to create a topic.
type withoutFreight struct{ message.Publisher }

func (p withoutFreight) Publish(topic string, messages ...*message.Message) error {
	if topic == "freight" {
		return errors.New("the topic freight does not exist")
	}
	return p.Publisher.Publish(topic, messages...)
}
