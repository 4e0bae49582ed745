package deduplicator_test

import (
	"bytes"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

func ExampleFromWrappedJSON() {
	notification := message.NewMessage("", []byte(`{"Type": "Notification", "Message": "{\"id\": \"e-7\"}"}`))
	fmt.Println(deduplicator.FromWrappedJSON("/Message/id")(notification))
	// Output: e-7 <nil>
}

func ExampleFingerprintFromJSON() {
	fingerprint := deduplicator.FingerprintFromJSON("order") // for middleware.Fingerprint
	first := message.NewMessage("", []byte(`{"order": {"id": 7, "status": "paid"}, "retries": 0}`))
	resend := message.NewMessage("", []byte(`{"retries":1,"order":{"status":"paid","id":7}}`))
	fmt.Println(bytes.Equal(fingerprint(first), fingerprint(resend)))
	// Output: true
}

func ExampleNormalize() {
	key := deduplicator.Normalize(deduplicator.FromUUID())
	fmt.Println(key(message.NewMessage("{017F22E2-79B0-7CC3-98C4-DC0C0C07398F}", nil)))
	// Output: 017f22e2-79b0-7cc3-98c4-dc0c0c07398f <nil>
}

func ExampleTimeFromJSON() {
	published := deduplicator.TimeFromJSON("time")
	fmt.Println(published(message.NewMessage("", []byte(`{"time": "2026-03-01T10:00:00Z"}`))))
	// Output: 2026-03-01 10:00:00 +0000 UTC <nil>
}

func ExampleTimeFromUnix() {
	published := deduplicator.TimeFromUnix(deduplicator.FromJSON("ts_ms"), time.Millisecond)
	fmt.Println(published(message.NewMessage("", []byte(`{"ts_ms": 1772359200250}`))))
	// Output: 2026-03-01 10:00:00.25 +0000 UTC <nil>
}

func ExampleTimeFromLayout() {
	published := deduplicator.TimeFromLayout(deduplicator.FromJSON("created"), time.DateTime, time.UTC)
	fmt.Println(published(message.NewMessage("", []byte(`{"created": "2026-03-01 10:00:00"}`))))
	// Output: 2026-03-01 10:00:00 +0000 UTC <nil>
}
