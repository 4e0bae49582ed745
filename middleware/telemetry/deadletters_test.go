package telemetry_test

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
)

func TestEmptyQueueOfOneGroupDoesNotHideAnothersDeadLetters(t *testing.T) {
	t.Parallel()
	meters, reader := newMeters()
	store := must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite)))(t)
	observer := must(telemetry.NewObserver(store, meters, nil))(t)
	for _, found := range []prefetch.DeadLetters{{Count: 5, Expiry: time.Unix(2000, 0)}, {Count: 2, Expiry: time.Unix(1000, 0)}, {}} {
		subscriptions := new(prefetch.Subscriptions)
		observer.(plain.SubscriptionObserver).WatchSubscriptions(subscriptions)
		observer.(plain.DeadLetterObserver).WatchDeadLetters(subscriptions, "poison", watermill.NopLogger{})
		_, _, err := subscriptions.Begin(t.Context(), "orders", time.Minute)
		require.NoError(t, err)
		subscriptions.NoteDeadLetters("poison", found, time.Hour)
	}

	values := collect(t, reader)
	require.EqualValues(t, 5, values["idempotent.dead_letters"])
	require.EqualValues(t, 1000, values["idempotent.dead_letters.expiry.timestamp"])
}
