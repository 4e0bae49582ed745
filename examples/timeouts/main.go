// Timeouts cancels an order that is still unpaid after PAYMENT_TIME, 15 minutes by default. A payment that comes too late
// is refunded.
//
//	CREATE TABLE orders (id text PRIMARY KEY, status text NOT NULL);
//	CREATE TABLE refunds (order_id text NOT NULL);
package main

import (
	"cmp"
	"context"
	"database/sql"
	"log"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	_ "github.com/jackc/pgx/v5/stdlib"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

type shop struct {
	store       *deduplicator.Store
	paymentTime time.Duration
}

// place stores an order and schedules its timeout, in one transaction. The payload of each message is the order's id.
func (s shop) place(msg *message.Message) ([]*message.Message, error) {
	order := string(msg.Payload)
	_, err := middleware.Tx(msg.Context()).Exec("INSERT INTO orders VALUES ($1, 'unpaid')", order)
	timeout := message.NewMessage("timeout-"+order, msg.Payload) // The payment can derive this UUID.
	timeout.Metadata.Set("event_id", timeout.UUID)
	delay.Message(timeout, delay.For(s.paymentTime))
	return []*message.Message{timeout}, err
}

// pay races with expire. The order's row decides: whichever locks it first finds it unpaid.
func (s shop) pay(msg *message.Message) error {
	ctx, tx, order := msg.Context(), middleware.Tx(msg.Context()), string(msg.Payload)
	var status string
	if err := tx.QueryRow("SELECT status FROM orders WHERE id = $1 FOR UPDATE", order).Scan(&status); err != nil {
		return err // The payment may have overtaken its order. It is retried.
	}
	if status != "unpaid" {
		_, err := tx.Exec("INSERT INTO refunds VALUES ($1)", order)
		return err
	}
	inTime, err := deduplicator.CancelScheduled(ctx, s.store, tx, "timeout-"+order)
	if err != nil {
		return err
	}
	if !inTime {
		log.Printf("the timeout of order %s is on its way, and will find it paid", order)
	}
	_, err = tx.Exec("UPDATE orders SET status = 'paid' WHERE id = $1", order)
	return err
}

func (shop) expire(msg *message.Message) error {
	const cancel = "UPDATE orders SET status = 'cancelled' WHERE id = $1 AND status = 'unpaid'"
	_, err := middleware.Tx(msg.Context()).Exec(cancel, string(msg.Payload))
	return err
}

func main() {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	db := must(sql.Open("pgx", os.Getenv("POSTGRES_DSN")))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20) // With the default of 2, a busy service keeps reconnecting.
	config := amqp.NewDurableQueueConfig(os.Getenv("AMQP_URL"))
	config.Publish.ConfirmDelivery = true
	pub, sub := must(amqp.NewPublisher(config, logger)), must(amqp.NewSubscriber(config, logger))
	s := shop{
		store:       must(deduplicator.Open(ctx, db)),
		paymentTime: must(time.ParseDuration(cmp.Or(os.Getenv("PAYMENT_TIME"), "15m"))),
	}

	router := message.NewDefaultRouter(logger)
	router.AddPlugin(plugin.SignalsHandler, middleware.Deduplicate(s.store, deduplicator.FromMetadata("event_id")))
	router.AddHandler("place", "orders", sub, "timeouts", pub, s.place)
	router.AddConsumerHandler("pay", "payments", sub, s.pay)
	router.AddConsumerHandler("expire", "timeouts", sub, s.expire)
	if err := router.Run(ctx); err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
