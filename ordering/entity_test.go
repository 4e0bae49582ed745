package ordering_test

import (
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestAddedLaneTakesItsShareAndMovesNoOtherKey(t *testing.T) {
	t.Parallel()
	const keys = 4000
	for lanes := 1; lanes <= 8; lanes++ {
		moved := 0
		for i := range keys {
			before, after := ordering.Lane(strconv.Itoa(i), lanes), ordering.Lane(strconv.Itoa(i), lanes+1)
			if before != after {
				require.Equal(t, lanes, after)
				moved++
			}
		}
		require.InEpsilon(t, keys/(lanes+1), moved, 0.15)
	}
}
