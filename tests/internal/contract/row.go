// Package contract is what every row of the compatibility table in docs/brokers/other.md must pass. The rows are in
// tests/broker/pubsubs and tests/broker/cloud.
package contract

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// AckDeadline replaces the default of 30 or 60 seconds wherever a Pub/Sub has one.
const AckDeadline = 500 * time.Millisecond

// PubSub creates clients. All subscribers of a topic continue from the same position.
type PubSub struct {
	Publisher  func() (message.Publisher, error)
	Subscriber func() (message.Subscriber, error)

	// Producer sends the service's inputs, without waiting for the handler. The default is Publisher.
	Producer func() (message.Publisher, error)
}

// Opener prepares a broker for the given topics until the end of the test.
type Opener func(t *testing.T, topics ...string) PubSub

// Row is a Pub/Sub with its settings.
type Row struct {
	Name     string
	Open     Opener
	Ordered  bool          // One instance receives a topic in order, also after an outage or a restart.
	Deadline time.Duration // When the subscriber abandons a message; zero is never.
	Options  []middleware.PluginOption

	CannotCreate  bool // NewFailureHandling gets no subscriber, because that cannot create the poison topic.
	StoresNothing bool // A publish succeeds only while the topic has a reader.

	isPlain bool // The service has the plain middlewares instead of the plugin.
}
