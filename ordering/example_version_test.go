package ordering_test

import (
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func ExampleVersionFromJSON() {
	version := ordering.VersionFromJSON("/order/version")
	fmt.Println(version(message.NewMessage("", []byte(`{"order": {"version": 7}}`))))
	// Output: 7 <nil>
}

func ExampleVersionFrom() {
	msg := message.NewMessage("", nil)
	msg.Metadata.Set("version", "1.000001e+06") // an AMQP header of type double

	version := ordering.VersionFrom(deduplicator.Normalize(deduplicator.FromMetadata("version")))
	fmt.Println(version(msg))
	// Output: 1000001 <nil>
}

func ExampleVersionFromTime() {
	version := ordering.VersionFromTime(deduplicator.TimeFromJSON("updated_at"))
	fmt.Println(version(message.NewMessage("", []byte(`{"updated_at": "2026-03-01T10:00:00.25Z"}`))))
	// Output: 1772359200250000000 <nil>
}
