package recipes

import (
	"log"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// The recipes take these names from the README's program.

// order is the payload of an event on the topic "orders".
type order struct{ ID, Status string }

// orderID reads a message's entity, for both the publisher and the partitioning.
var orderID = ordering.FromMetadata("order_id")

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
