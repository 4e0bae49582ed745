package prefetch

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// Another shard's message can ask for the concurrency between a reservation and its message's start. A test cannot time
// that from outside, so this one takes the dispatcher's steps itself.
func TestConcurrencyCanBeAskedForWhileAPlaceIsReserved(t *testing.T) {
	t.Parallel()
	subscription := Subscription{places: newPlaces()}
	d := &dispatcher[int]{Queue: &Queue[int]{}, places: subscription.places, next: &Place{all: subscription.places}}
	d.reserved = d.next.request(placeReserved, FirstAttempt)
	require.Equal(t, 1, subscription.PlacesInUse())

	(&Place{all: subscription.places}).Ask(&Concurrency{Limit: 8})
	d.adopt()
	require.Nil(t, d.reserved, "a message would start from the order that has been replaced")
	require.Zero(t, subscription.PlacesInUse())
}
