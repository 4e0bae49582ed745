//go:build baseline

package main

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func concurrency(int) middleware.Option { panic("the baseline has no Concurrency") }

func batch(func(context.Context, []*message.Message) error) message.NoPublishHandlerFunc {
	panic("the baseline has no Batch")
}
