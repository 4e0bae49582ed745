package kafkashard

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

func TestOnlyALastingFailureToCountDeadLettersIsLoggedAndOnlyOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		logger := watermill.NewSlogLogger(slog.New(slog.NewTextHandler(&log, nil)))
		refuses := kgo.Dialer(func(context.Context, string, string) (net.Conn, error) { return nil, errors.New("no route") })
		countFor := func(d time.Duration) {
			defer async.Background(t.Context(), func(ctx context.Context) {
				counter := letterCounter{topic: "poison", group: "stock", logger: logger}
				counter.run(ctx, []kgo.Opt{refuses}, &prefetch.Subscriptions{})
			})()
			time.Sleep(d)
		}
		countFor(90 * time.Second)
		require.Empty(t, log.String())

		countFor(time.Hour)
		require.Equal(t, 1, strings.Count(log.String(), "\n"))
		require.Regexp(t, `level=INFO msg="`+prefetch.NotCounted+`".*no route`, log.String())
	})
}
