package handlertest_test

import (
	"database/sql"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/handlertest"
)

var db *sql.DB // of your tests

// reserve is the handler under test.
func reserve(msg *message.Message) error {
	_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO reservations (order_id) VALUES ($1)", string(msg.Payload))
	return err
}

func newOrder() *message.Message {
	id := watermill.NewUUID()
	return message.NewMessage(id, []byte(id))
}

func ExampleTest() {
	_ = func(t *testing.T) { // func TestReserve(t *testing.T)
		handlertest.Test(t, db, reserve, newOrder, "SELECT COUNT(*) FROM reservations")
	}
	// Output:
}

// Every order takes an apple. Without FOR UPDATE, two orders would read the same quantity, and the test would fail.
func ExampleTestOverlap() {
	takeApple := func(msg *message.Message) error {
		ctx, tx := msg.Context(), middleware.Tx(msg.Context())
		var quantity int
		err := tx.QueryRowContext(ctx, "SELECT quantity FROM stock WHERE product = 'apple' FOR UPDATE").Scan(&quantity)
		if err != nil {
			return err
		}
		_, err = tx.ExecContext(ctx, "UPDATE stock SET quantity = $1 WHERE product = 'apple'", quantity-1)
		return err
	}
	_ = func(t *testing.T) { // func TestTakeApple(t *testing.T)
		handlertest.TestOverlap(t, db, takeApple, newOrder, "SELECT quantity FROM stock WHERE product = 'apple'")
	}
}
