package middleware_test

import (
	"context"
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// All handlers but "metrics" are protected, and "notify" only calls an API.
func ExampleExceptHandlers() {
	db, remove := tenApples()
	defer remove()
	store, err := deduplicator.Open(context.Background(), db)
	if err != nil {
		panic(err)
	}
	router, err := message.NewRouter(message.RouterConfig{}, nil)
	if err != nil {
		panic(err)
	}
	deduplication, err := middleware.NewDeduplication(store, deduplicator.FromUUID(),
		middleware.ExceptHandlers("metrics"), middleware.NoDatabaseEffects("notify"))
	if err != nil {
		panic(err)
	}
	router.AddMiddleware(deduplication)
	fmt.Println("installed")
	// Output: installed
}
