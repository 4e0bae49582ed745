package examples_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
)

// makeTimeoutsDue ends each delay, and leaves only the event id in the metadata.
const makeTimeoutsDue = `UPDATE scheduled_messages SET due_at = now(), metadata =
	convert_to(json_build_object('event_id', convert_from(metadata, 'UTF8')::json -> 'event_id')::text, 'UTF8')`

// reservedTimeouts counts the timeouts that cannot leave yet, because the outbox reserves a new one for five seconds. A
// handler that waits so long for a row is rolled back, and loses its place in the queue for that row.
const reservedTimeouts = "SELECT COUNT(*) FROM scheduled_messages WHERE reserved_until > now()"

func TestTimeoutThatIsMovedAfterItHasLeftTakesEffectAtItsNewTime(t *testing.T) {
	t.Parallel()
	p := start(t, "timeouts", "PAYMENT_TIME=1h")
	pub, _ := p.rabbitMQ(amqp.NewDurableQueueConfig(p.url), "orders")
	p.publish(pub, "orders", event("placed", "7"))
	p.await("1", "SELECT COUNT(*) FROM scheduled_messages")
	p.await("0", reservedTimeouts)

	// The amendment and then the first timeout wait for the order's row.
	lock := must(p.db.BeginTx(t.Context(), nil))(t)
	defer func() { _ = lock.Rollback() }()
	must(lock.ExecContext(t.Context(), "SELECT 1 FROM orders FOR UPDATE"))(t)
	p.publish(pub, "orders", event("amended", "7"))
	p.await("1", waitingForOrders)
	p.exec(makeTimeoutsDue)
	p.await("2", waitingForOrders)
	if err := lock.Rollback(); err != nil {
		t.Fatal(err)
	}
	p.await("3", "SELECT COUNT(*) FROM processed_messages")
	p.await("unpaid", "SELECT status FROM orders")

	p.exec(makeTimeoutsDue)
	p.await("cancelled", "SELECT status FROM orders")
}

const waitingForOrders = "SELECT COUNT(DISTINCT pid) FROM pg_locks WHERE NOT granted AND pid IN " +
	"(SELECT pid FROM pg_locks WHERE relation = 'orders'::regclass)"

func TestTimeouts(t *testing.T) {
	t.Parallel()
	p := start(t, "timeouts", "PAYMENT_TIME=1h")
	p.rabbitMQ(amqp.NewDurableQueueConfig(p.url), "payments")
	pub, _ := p.rabbitMQ(amqp.NewDurableQueueConfig(p.url), "orders")
	for _, order := range []string{"early", "unpaid", "late", "racing"} {
		p.publish(pub, "orders", event("placed "+order, order))
	}
	p.await("4", "SELECT COUNT(*) FROM scheduled_messages")
	pay := func(order string) { p.publish(pub, "payments", event("paid "+order, order)) }
	awaitStatus := func(order, want string) {
		t.Helper()
		p.await(want, "SELECT status FROM orders WHERE id = '"+order+"'")
	}
	pay("early")
	awaitStatus("early", "paid")
	p.await("3", "SELECT COUNT(*) FROM scheduled_messages")
	p.await("0", reservedTimeouts)

	// The payment and then the timeout wait for the order's row, so the cancellation comes too late.
	lock := must(p.db.BeginTx(t.Context(), nil))(t)
	defer func() { _ = lock.Rollback() }()
	must(lock.ExecContext(t.Context(), "SELECT 1 FROM orders WHERE id = 'racing' FOR UPDATE"))(t)
	pay("racing")
	p.await("1", waitingForOrders)
	p.exec(makeTimeoutsDue)
	p.await("2", waitingForOrders)
	if err := lock.Rollback(); err != nil {
		t.Fatal(err)
	}
	p.await("3", "SELECT COUNT(*) FROM processed_messages WHERE consumer_name = 'expire'")
	awaitStatus("racing", "paid")
	awaitStatus("unpaid", "cancelled")

	pay("late")
	p.await("late", "SELECT string_agg(order_id, ',') FROM refunds")
	awaitStatus("late", "cancelled")
}

func TestTimeoutNamesItsOrderAndAnEarlyPaymentWaits(t *testing.T) {
	t.Parallel()
	p := start(t, "timeouts", "PAYMENT_TIME=1h")
	p.rabbitMQ(amqp.NewDurableQueueConfig(p.url), "payments")
	pub, _ := p.rabbitMQ(amqp.NewDurableQueueConfig(p.url), "orders")
	p.publish(pub, "orders", event("placed 7", "7"))
	p.await("7", "SELECT convert_from(metadata, 'UTF8')::json ->> 'order_id' FROM scheduled_messages")

	p.publish(pub, "payments", event("paid 8", "8"))
	p.await("1", "SELECT COUNT(*) FROM held_messages")
	p.publish(pub, "orders", event("placed 8", "8"))
	p.await("paid", "SELECT status FROM orders WHERE id = '8'")
}
