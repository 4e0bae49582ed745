package kafkashard

import (
	"context"
	"io"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
)

func TestOnlyAFetchThatTimesOutInMidResponseLowersTheLimitForAMinute(t *testing.T) {
	t.Parallel()
	const usual = 10 << 20
	client, err := kgo.NewClient(kgo.FetchMaxBytes(usual)) // Without a topic, it does not connect.
	require.NoError(t, err)
	defer client.Close()
	synctest.Test(t, func(t *testing.T) {
		m, timeouts, log := &member{client: client}, make(fetchTimeouts, 1), logs.NewRecorder()
		m.Logger = log
		defer async.Background(t.Context(), func(ctx context.Context) { m.fitFetches(ctx, timeouts) })()
		limitAfter := func(key kmsg.Key, received int, err error) any {
			timeouts.OnBrokerRead(kgo.BrokerMetadata{}, key.Int16(), received, 0, 0, err)
			synctest.Wait()
			return client.OptValue(kgo.FetchMaxBytes)
		}

		require.EqualValues(t, usual, limitAfter(kmsg.Fetch, 4<<20, nil))
		require.EqualValues(t, usual, limitAfter(kmsg.Fetch, 4<<20, io.ErrUnexpectedEOF))
		require.EqualValues(t, usual, limitAfter(kmsg.Fetch, 0, os.ErrDeadlineExceeded))
		require.EqualValues(t, usual, limitAfter(kmsg.Metadata, 4<<20, os.ErrDeadlineExceeded))
		require.Empty(t, log.Errors())

		require.EqualValues(t, 2<<20, limitAfter(kmsg.Fetch, 4<<20, os.ErrDeadlineExceeded))
		require.EqualValues(t, minFetchBytes, limitAfter(kmsg.Fetch, 100, os.ErrDeadlineExceeded))
		require.Len(t, log.Errors(), 1)

		// OptValue does not read atomically, so this timeout orders the reads above before the timer's write.
		timeouts.OnBrokerRead(kgo.BrokerMetadata{}, kmsg.Fetch.Int16(), 100, 0, 0, os.ErrDeadlineExceeded)
		time.Sleep(fetchLessFor + time.Second)
		require.EqualValues(t, usual, limitAfter(kmsg.Fetch, 100, nil))
	})
}
