package middleware_test

import (
	"context"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestHandlerThatIgnoresItsTimeoutMiddlewareIsAbandoned(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"alone", "Groups", "Batch"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				released := make(chan struct{})
				defer close(released)
				hang := func(msg *message.Message) error {
					if msg.Metadata["event_id"] == "c" {
						<-released
					}
					return effect(msg)
				}
				handler, options := hang, []middleware.Option{retriesLate}
				if mode != "alone" {
					options = append(options, middleware.Groups(50))
				}
				if mode == "Batch" {
					handler = middleware.Batch(func(_ context.Context, msgs []*message.Message) error {
						for _, msg := range msgs {
							if err := hang(msg); err != nil {
								return err
							}
						}
						return nil
					})
				}
				broker, started := timedBroker("a b c d"), time.Now()
				broker.Timeout = time.Minute
				r.router.AddMiddleware(watermillmw.Timeout(time.Second))
				r.workOff(broker, handler, options...)

				if took := time.Since(started); took >= broker.Timeout {
					r.Errorf("the shard has waited for %v, until its HandlerTimeout", took)
				}
				r.onlyEffects(3)
				r.want(1, "SELECT COUNT(*) FROM held_messages WHERE message_key = 'c' AND error LIKE '%abandoned%'")
			})
		})
	}
}
