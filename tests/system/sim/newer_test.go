package sim_test

import (
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// This file has all that f711f4e lacks. Replace it to run the simulator on that release.

const noHandlerTimeout = 0

const hasScheduling = true

var cancelScheduled = deduplicator.CancelScheduled

func breakerPerCustomer() middleware.PluginOption {
	return middleware.BreakerKey(func(msg *message.Message) string { return msg.Metadata.Get("customer") })
}

func restHandler(err error, d time.Duration) error { return middleware.RestHandler(err, d) }

// passFinished lets delivery go on past a message that is not finished, as the module's subscribers do.
func passFinished(queue *prefetch.Queue[*event]) {
	queue.Finished = func(e *event) *event { return e }
}
