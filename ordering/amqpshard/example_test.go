package amqpshard_test

import (
	"fmt"

	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
)

// Other frameworks put an event's type into an AMQP property. A handler finds it in the metadata.
func Example_properties() {
	msg, _ := amqpshard.Marshaler{}.Unmarshal(amqp.Delivery{DeliveryTag: 1, Type: "OrderPaid", RoutingKey: "order.paid"})

	fmt.Println(msg.Metadata.Get(amqpshard.TypeMetadata), msg.Metadata.Get(amqpshard.RoutingKeyMetadata))
	// Output: OrderPaid order.paid
}
