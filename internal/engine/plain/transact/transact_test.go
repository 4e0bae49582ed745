package transact_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// copyMessage passes a new message on, whose UUID has a suffix.
func copyMessage(suffix string) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			return next(message.NewMessageWithContext(msg.Context(), msg.UUID+suffix, msg.Payload))
		}
	}
}

func TestUUIDThatChangesBetweenDeduplicationAndStaleRejectionIsReportedOnce(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		before, between string // the suffixes that middlewares in these places add to the UUID
		forwardsTo      string // a topic to which the handler publishes, with its context, while its transaction is open
		warnings        int
	}{
		"changed between":           {between: "-inner", warnings: 1},
		"changed before":            {before: "-inner"},
		"passed to the own handler": {forwardsTo: "orders"},
		"passed to another handler": {forwardsTo: "parcels"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			// SQLite would not let the second transaction begin.
			store, log := testdb.Must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.PGX)))(t), logs.NewRecorder()
			bus, handled := gochannel.NewGoChannel(gochannel.Config{PreserveContext: true}, nil), make(chan string, 4)
			handler := func(msg *message.Message) error {
				handled <- msg.UUID
				return nil
			}
			if test.forwardsTo != "" {
				handler = forwardAndWait(bus, test.forwardsTo, handled)
			}
			byUUID, logger := deduplicator.FromUUID(), middleware.Logger(log)
			firstVersion := func(*message.Message) (int64, error) { return 1, nil }
			router := message.NewDefaultRouter(nil)
			router.AddMiddleware(
				copyMessage(test.before),
				testdb.Must(middleware.NewDeduplication(store, byUUID, middleware.Handlers("stock"), logger))(t),
				copyMessage(test.between),
				testdb.Must(middleware.NewStaleRejection(store, byUUID, firstVersion, logger))(t),
			)
			router.AddConsumerHandler("stock", "orders", bus, handler)
			router.AddConsumerHandler("shipping", "parcels", bus, handler)
			routers.Run(t, router)

			for i := range 2 {
				require.NoError(t, bus.Publish("orders", message.NewMessage(fmt.Sprint(i), nil)))
				wait.Receive(t, "a call of the handler", handled)
			}
			warnings := slices.DeleteFunc(log.Errors(), func(entry logs.Entry) bool {
				return !strings.Contains(entry.Err.Error(), "has changed the message's UUID")
			})
			require.Len(t, warnings, test.warnings)
		})
	}
}

// forwardAndWait returns a handler that publishes a further message with its context, and keeps its transaction open
// until that message has reached a handler.
func forwardAndWait(bus message.Publisher, topic string, handled chan<- string) message.NoPublishHandlerFunc {
	arrived := make(chan struct{}, 4)
	return func(msg *message.Message) error {
		ctx := msg.Context()
		if strings.HasPrefix(msg.UUID, "forwarded") {
			arrived <- struct{}{}
			return nil
		}
		if err := bus.Publish(topic, message.NewMessageWithContext(ctx, "forwarded "+msg.UUID, nil)); err != nil {
			return err
		}
		select {
		case <-arrived:
			handled <- msg.UUID
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
