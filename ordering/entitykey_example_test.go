package ordering_test

import (
	"fmt"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func ExampleEntityParts() {
	fmt.Println(ordering.EntityParts("acme", "order-7"))
	// Output: 4:acme7:order-7
}

func ExampleEntityInt64() {
	fmt.Println(ordering.EntityParts("acme", ordering.EntityInt64(42)))
	// Output: 4:acme2:42
}

func ExampleEntityUUID() {
	fmt.Println(ordering.EntityUUID("0198C5A1-7D3E-7000-8000-5F3A1C2B4D6E"))
	// Output: 0198c5a1-7d3e-7000-8000-5f3a1c2b4d6e <nil>
}

func ExampleLane() {
	lanes := make([][]string, 2)
	for _, order := range []string{"a", "b", "c", "d", "a"} {
		lane := ordering.Lane(order, len(lanes))
		lanes[lane] = append(lanes[lane], order)
	}
	fmt.Println(lanes)
	// Output: [[b c] [a d a]]
}
