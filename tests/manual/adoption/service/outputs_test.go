package main

import (
	"errors"
	"slices"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/sdk/metric"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

func TestRefusedOutputDelaysOnlyTheLaterOnesWithItsKey(t *testing.T) {
	for name, orderID := range map[string]string{"events of one order": "7", "events without an entity": ""} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			outputs := &refusingPublisher{refused: "placed"}
			send := runWithOutputsTo(t, outputs)

			send(orderID, "placed")
			app.Await(t, "the refusal", outputs.hasRefused)
			send(orderID, "paid")
			send(orderID, "shipped")
			send("8", "another order")
			app.Await(t, "the other order's output", func() bool { return slices.Contains(outputs.accepted(), "another order") })

			outputs.acceptAll()
			app.Await(t, "all outputs", func() bool { return len(outputs.accepted()) == 4 })
			require.Equal(t, []string{"another order", "placed", "paid", "shipped"}, outputs.accepted())
		})
	}
}

// runWithOutputsTo runs the service on a GoChannel. Send returns when both handlers have acked the event.
func runWithOutputsTo(t *testing.T, outputs message.Publisher) (send func(orderID, payload string)) {
	database := testdb.Create(t, testdb.PGX)
	testdb.Exec(t, database.Open(t), "CREATE TABLE reservations (item text); CREATE TABLE audit (item text)")
	pool := testdb.Must(pgxpool.New(t.Context(), database.DSN))(t)
	t.Cleanup(pool.Close)
	channel := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	publisher, subscriber := ordering.NewPublisher(outputs, partitionKey), func(string) message.Subscriber { return channel }
	routers.Run(t, newRouter(t.Context(), pool, publisher, subscriber, metric.NewMeterProvider()))
	return func(orderID, payload string) {
		event := message.NewMessage(payload, []byte(payload))
		event.Metadata = message.Metadata{"event_id": payload, "order_id": orderID}
		result := make(chan error, 1)
		go func() { result <- channel.Publish("orders", event) }()
		app.Await(t, "the acks of "+payload, func() bool { return len(result) > 0 })
		require.NoError(t, <-result)
	}
}

// refusingPublisher refuses one payload, and records the first copy of every other.
type refusingPublisher struct {
	mu       sync.Mutex
	refused  string
	refusals int
	payloads []string
}

func (p *refusingPublisher) Publish(_ string, messages ...*message.Message) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, msg := range messages {
		payload := string(msg.Payload)
		if payload == p.refused {
			p.refusals++
			return errors.New("refused")
		}
		if !slices.Contains(p.payloads, payload) {
			p.payloads = append(p.payloads, payload)
		}
	}
	return nil
}

func (*refusingPublisher) Close() error { return nil }

func (p *refusingPublisher) hasRefused() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.refusals > 0
}

func (p *refusingPublisher) acceptAll() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.refused = ""
}

func (p *refusingPublisher) accepted() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.payloads)
}
