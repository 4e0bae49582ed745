package kafkashard

import (
	"context"
	"errors"
	"net"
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
		log := watermill.NewCaptureLogger()
		refuses := kgo.Dialer(func(context.Context, string, string) (net.Conn, error) { return nil, errors.New("no route") })
		// The logger is read only between two runs, because it hands out the map that it writes to.
		countFor := func(d time.Duration) {
			defer async.Background(t.Context(), func(ctx context.Context) {
				counter := letterCounter{topic: "poison", group: "stock", logger: log}
				counter.run(ctx, []kgo.Opt{refuses}, &prefetch.Subscriptions{})
			})()
			time.Sleep(d)
		}
		countFor(90 * time.Second)
		require.Empty(t, log.Captured())

		countFor(time.Hour)
		require.Len(t, log.Captured(), 1)
		lines := log.Captured()[watermill.InfoLogLevel]
		require.Len(t, lines, 1)
		require.Equal(t, prefetch.NotCounted, lines[0].Msg)
		require.Contains(t, lines[0].Fields["error"], "no route")
	})
}
