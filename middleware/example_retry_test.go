package middleware_test

import (
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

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
