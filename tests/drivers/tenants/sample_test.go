// Package tenants_test checks that the techniques of docs/guides/tenants.md keep tenants apart. This file has the
// guide's Go samples.
package tenants_test

import (
	"cmp"
	"context"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func setTenant(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		ctx, tenant := msg.Context(), msg.Metadata.Get("tenant")
		_, err := middleware.Tx(ctx).ExecContext(ctx, "SELECT set_config('app.tenant', $1, true)", tenant)
		if err != nil {
			return nil, err
		}
		return next(msg)
	}
}

func addSample(
	router *message.Router, store *deduplicator.Store,
	publisher message.Publisher, subscriber message.Subscriber, poisonTopic string,
) {
	tenant := deduplicator.FromMetadata("tenant")
	key := deduplicator.FromParts(tenant, deduplicator.FromMetadata("event_id"))
	entity := deduplicator.FromParts(tenant, ordering.FromMetadata("order_id"))
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, poisonTopic)),
		watermillmw.Timeout(30*time.Second),
		must(middleware.NewPartitioning(entity, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, key, middleware.InTransaction(setTenant))),
	)
}

func setMySQLTenant(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) (_ []*message.Message, err error) {
		ctx, tx := msg.Context(), middleware.Tx(msg.Context())
		defer func() {
			_, resetErr := tx.ExecContext(context.WithoutCancel(ctx), "SET @tenant = NULL")
			err = cmp.Or(err, resetErr)
		}()
		if _, err := tx.ExecContext(ctx, "SET @tenant = ?", msg.Metadata.Get("tenant")); err != nil {
			return nil, err
		}
		return next(msg)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
