package deduplicator_test

import (
	"bytes"
	"runtime"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope/extract"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestJSONIsReadUpToADepthOf10000(t *testing.T) {
	t.Parallel()
	read := func(depth int) (string, error) {
		payload := `{"id": "7", "deep": ` + strings.Repeat("[", depth-1) + strings.Repeat("]", depth-1) + "}"
		return deduplicator.FromJSON("id")(message.NewMessage("1", []byte(payload)))
	}
	key, err := read(10_000)
	require.NoError(t, err)
	assert.Equal(t, "7", key)

	for _, depth := range []int{10_001, 20_000} {
		_, err = read(depth)
		require.ErrorIs(t, err, deduplicator.ErrNoKey)
		assert.ErrorContains(t, err, "nested more than 10,000 levels deep")
	}
}

// The test is not parallel, because it counts the allocations of the whole process.
func TestPayloadAboveTheLimitIsRefusedUnread(t *testing.T) {
	huge := bytes.Repeat([]byte(" "), 2*extract.MaxPayload)
	copy(huge, `{"id": "7"}`)
	key, err := deduplicator.FromJSON("id")(message.NewMessage("1", huge[:extract.MaxPayload]))
	require.NoError(t, err)
	assert.Equal(t, "7", key)

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	for _, size := range []int{extract.MaxPayload + 1, len(huge)} {
		msg := message.NewMessage("1", huge[:size])
		for name, read := range map[string]deduplicator.KeyFunc{
			"FromJSON":        deduplicator.FromJSON("id"),
			"FromWrappedJSON": deduplicator.FromWrappedJSON("id"),
			"FromCloudEvent":  deduplicator.FromCloudEvent(),
			"FromDebezium":    deduplicator.FromDebezium(),
		} {
			// A fallback would give the event another key than a smaller copy of it has.
			_, err := deduplicator.FirstOf(read, deduplicator.FromUUID())(msg)
			require.ErrorIs(t, err, deduplicator.ErrNoKey, name)
			require.ErrorContains(t, err, "64 MiB", name)
		}
		_, err = ordering.VersionFromJSON("id")(msg)
		require.ErrorContains(t, err, "64 MiB")
		_, err = deduplicator.TimeFromJSON("id")(msg)
		require.ErrorContains(t, err, "64 MiB")
	}
	runtime.ReadMemStats(&after)
	assert.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(extract.MaxPayload/2), "bytes allocated")
}
