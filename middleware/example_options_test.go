package middleware_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// sell runs handler on a stock of ten apples until one sale is acked, and prints what is left.
func sell(handler message.NoPublishHandlerFunc, opts ...middleware.Option) {
	ctx := context.Background()
	db, remove := tenApples()
	defer remove()
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		panic(err)
	}
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), opts...))
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router.AddConsumerHandler("stock", "sales", broker, handler)
	stopped := make(chan error)
	go func() { stopped <- router.Run(ctx) }()
	<-router.Running()

	var apples, held int
	const query = "SELECT quantity, (SELECT COUNT(*) FROM held_messages) FROM stock"
	err = errors.Join(broker.Publish("sales", message.NewMessage("sale 7", []byte("apple"))), router.Close(), <-stopped)
	if err := errors.Join(err, db.QueryRowContext(ctx, query).Scan(&apples, &held)); err != nil {
		panic(err)
	}
	fmt.Println(apples, "apples,", held, "held")
}

// takeApples is a repository function. It works in any context that has a transaction.
func takeApples(ctx context.Context, count int) error {
	_, err := middleware.Tx(ctx).ExecContext(ctx, "UPDATE stock SET quantity = quantity - ?", count)
	return err
}

func takeApple(msg *message.Message) error { return takeApples(msg.Context(), 1) }

func ExampleRetry() {
	sell(func(msg *message.Message) error {
		fmt.Println("attempt", middleware.Attempt(msg.Context()))
		return errors.New("the price service is unavailable")
	}, middleware.Retry(middleware.RetryPolicy{ImmediateAttempts: 2, InitialBackoff: time.Minute, MaxAttempts: 10}))
	// Output:
	// attempt 1
	// attempt 2
	// 10 apples, 1 held
}

func ExampleRetryAfter() {
	sell(func(*message.Message) error {
		return middleware.RetryAfter(errors.New("the order is being edited"), time.Minute)
	})
	// Output: 10 apples, 1 held
}

func ExampleCircuitBreaker() {
	// After 100 failures in a row, a struggling dependency gets at most 5 calls a second from this instance.
	sell(takeApple, middleware.CircuitBreaker(middleware.BreakerPolicy{Threshold: 100, MaxProbeRate: 5}))
	// Output: 9 apples, 0 held
}

func ExampleConcurrency() {
	sell(takeApple, middleware.Concurrency(32)) // See examples/concurrency for a subscriber that prefetches.
	// Output: 9 apples, 0 held
}

func ExampleBatch() {
	sell(middleware.Batch(func(ctx context.Context, sales []*message.Message) error {
		for _, sale := range sales {
			if string(sale.Payload) != "apple" {
				return middleware.FailMessage(sale, errors.New("unknown product"))
			}
		}
		return takeApples(ctx, len(sales))
	}), middleware.Groups(500))
	// Output: 9 apples, 0 held
}

func ExampleAfterCommit() {
	sell(func(msg *message.Message) error {
		attempt := middleware.Attempt(msg.Context())
		middleware.AfterCommit(msg.Context(), func() { fmt.Println("committed attempt", attempt) })
		if attempt == 1 {
			return errors.New("not yet")
		}
		return takeApple(msg)
	})
	// Output:
	// committed attempt 2
	// 9 apples, 0 held
}

func ExampleInTransaction() {
	sell(takeApple, middleware.InTransaction(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			_, ok := middleware.TxFrom(msg.Context()) // On PostgreSQL, set the tenant here with set_config.
			fmt.Println("has a transaction:", ok)
			return next(msg)
		}
	}))
	// Output:
	// has a transaction: true
	// 9 apples, 0 held
}

func ExampleKeepContext() {
	type tenantKey struct{}
	sell(takeApple, middleware.KeepContext("tenant",
		func(ctx context.Context) string { tenant, _ := ctx.Value(tenantKey{}).(string); return tenant },
		func(ctx context.Context, tenant string) context.Context {
			return context.WithValue(ctx, tenantKey{}, tenant)
		}))
	// Output: 9 apples, 0 held
}

func ExampleWithTx() {
	db, remove := tenApples()
	defer remove()
	tx, err := db.BeginTx(context.Background(), nil)
	if err != nil {
		panic(err)
	}
	defer func() { _ = tx.Rollback() }()

	ctx := middleware.WithTx(context.Background(), tx)
	middleware.AfterCommit(ctx, func() { fmt.Println("cache invalidated") })
	if err := takeApples(ctx, 3); err != nil {
		panic(err)
	}
	fmt.Println(middleware.Commit(ctx))
	// Output:
	// cache invalidated
	// <nil>
}

func ExampleRestHandler() {
	sell(func(msg *message.Message) error {
		attempt := middleware.Attempt(msg.Context())
		fmt.Println("attempt", attempt)
		if attempt == 1 { // No message of this handler starts until the provider's limit has been reset.
			return middleware.RestHandler(errors.New("429 Too Many Requests"), 200*time.Millisecond)
		}
		return takeApple(msg)
	})
	// Output:
	// attempt 1
	// attempt 2
	// 9 apples, 0 held
}

func ExampleBreakerKey() {
	// If one shop's endpoint is down, its messages are held without a call, and those of other shops do not wait.
	sell(takeApple, middleware.BreakerKey(func(msg *message.Message) string { return msg.Metadata.Get("shop") }))
	// Output: 9 apples, 0 held
}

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

func ExampleChainTransactions() {
	config, err := pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))
	if err != nil {
		log.Fatal(err)
	}
	store, err := deduplicator.Open(context.Background(), pgxstore.OpenDB(*config))
	if err != nil {
		log.Fatal(err)
	}
	router := message.NewDefaultRouter(nil)
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("event_id"), middleware.ChainTransactions()))
	// Add handlers on a prefetching subscriber, such as that of kafkashard. They are written as without the option.
}
