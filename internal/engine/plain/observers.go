package plain

import (
	"context"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

// FailureObserver is the part of middleware.FailureObserver that failure handling calls while it handles a message.
type FailureObserver interface {
	Poisoned(ctx context.Context, poisonTopic string, err error)
	Waits(ctx context.Context, reason string) (ended func())
}

// LoadObserver is a [FailureObserver] that also reads the load of each handler's subscription, as package telemetry does.
type LoadObserver interface {
	WatchLoad(handler string, read func() (prefetch.Load, bool))
}

// SubscriptionObserver is an observer that also reads the problems of subscriptions, even before their first message.
type SubscriptionObserver interface {
	WatchSubscriptions(subscriptions *prefetch.Subscriptions)
}

// DeadLetterObserver is an observer that also reports what waits in the poison queue, as the subscriber counts it.
type DeadLetterObserver interface {
	WatchDeadLetters(subscriptions *prefetch.Subscriptions, poisonTopic string, logger watermill.LoggerAdapter)
}
