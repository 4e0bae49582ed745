package examples_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
)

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

	// The payment and then the timeout wait for the order's row, so the cancellation comes too late.
	lock := must(p.db.BeginTx(t.Context(), nil))(t)
	defer func() { _ = lock.Rollback() }()
	must(lock.ExecContext(t.Context(), "SELECT 1 FROM orders WHERE id = 'racing' FOR UPDATE"))(t)
	const waiting = "SELECT COUNT(DISTINCT pid) FROM pg_locks WHERE NOT granted AND pid IN " +
		"(SELECT pid FROM pg_locks WHERE relation = 'orders'::regclass)"
	pay("racing")
	p.await("1", waiting)
	p.exec(`UPDATE scheduled_messages SET due_at = now(), metadata = convert_to('{"event_id": "' || uuid || '"}', 'UTF8')`)
	p.await("2", waiting)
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
