package middleware_test

import (
	"log"
	"log/slog"
	"regexp"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// The test is not parallel, because it replaces the default logger.
func TestDuplicateIsLoggedWhileTheLevelIsDebug(t *testing.T) {
	for name, isDefault := range map[string]bool{"the default logger": true, "the option Logger": false} {
		t.Run(name, func(t *testing.T) {
			var output strings.Builder
			var level slog.LevelVar
			logger := slog.New(slog.NewTextHandler(&output, &slog.HandlerOptions{Level: &level}))
			store := testdb.Must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite)))(t)
			var options []middleware.PluginOption
			if isDefault {
				defer log.SetFlags(log.Flags())
				defer log.SetOutput(log.Writer())
				defer slog.SetDefault(slog.Default())
				slog.SetDefault(logger)
			} else {
				options = append(options, middleware.Logger(watermill.NewSlogLogger(logger)))
			}
			pubSub := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
			router := message.NewDefaultRouter(nil)
			router.AddMiddleware(testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID(), as[middleware.DeduplicationOption](options)...))(t))
			router.AddConsumerHandler("stock", "orders", pubSub, func(*message.Message) error { return nil })
			routers.Run(t, router)

			wait.Publish(t, pubSub, "orders", message.NewMessage("e1", nil), message.NewMessage("e1", nil))
			level.Set(slog.LevelDebug)
			wait.Publish(t, pubSub, "orders", message.NewMessage("e2", nil), message.NewMessage("e2", nil))

			lines := regexp.MustCompile(`Message is a duplicate and is dropped.*`).FindAllString(output.String(), -1)
			require.Len(t, lines, 1)
			require.Subset(t, strings.Fields(lines[0]), []string{"handler=stock", "topic=orders", "key=e2"})
		})
	}
}
