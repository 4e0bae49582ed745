// Package leaks fails a suite whose tests leave goroutines behind.
package leaks

import (
	"fmt"
	"os"
	"testing"
	"time"

	"go.uber.org/goleak"
)

// patience is how long a goroutine may outlive the last test. By itself goleak waits less than half a second, which is
// too short for a goroutine that polls. For example, a store tries about once a second to end a lost session, and
// database/sql tells it only at the next try that the pool has been closed.
const patience = 15 * time.Second

// OfWatermillAMQP ignores the goroutine with which watermill-amqp watches a connection. That goroutine never ends if Close
// comes while it reconnects. The same can happen if Close comes before it has begun to watch. A connection that stays open
// is still found, by the goroutines of amqp091-go.
var OfWatermillAMQP = goleak.IgnoreTopFunction(
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp.(*ConnectionWrapper).handleConnectionClose")

// OfWatermillAMQPv3 is [OfWatermillAMQP] for the own clients of version 3.
var OfWatermillAMQPv3 = goleak.IgnoreTopFunction(
	"github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp.(*ConnectionWrapper).handleConnectionClose")

// OfRefusedRouter ignores the goroutine with which a Router waits for its handlers. It never ends if Run has failed to
// start one of them, as after a refusal. A handler that keeps running is still found, by its own goroutine.
var OfRefusedRouter = goleak.IgnoreAnyFunction(
	"github.com/ThreeDotsLabs/watermill/message.(*Router).watchAllHandlersStopped.func1")

// Main runs the tests and exits. If they pass, the suite still fails when a goroutine remains that no option ignores.
func Main(m *testing.M, options ...goleak.Option) {
	code := m.Run()
	if code == 0 {
		if err := find(patience, options...); err != nil {
			fmt.Fprintf(os.Stderr, "%v after the last test: %v\n", patience, err)
			code = 1
		}
	}
	os.Exit(code)
}

// find waits up to limit for the other goroutines to end. Its error lists those that remain.
func find(limit time.Duration, options ...goleak.Option) error {
	for deadline := time.Now().Add(limit); ; {
		err := goleak.Find(options...) // It pauses before it fails.
		if err == nil || time.Now().After(deadline) {
			return err
		}
	}
}
