package quiet

import (
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestOnceRemembersRecentWarnings(t *testing.T) {
	t.Parallel()
	var once Once
	require.True(t, once.First("a"))
	require.False(t, once.First("a"))
	for i := range remembered {
		require.True(t, once.First(strconv.Itoa(i)))
	}
	require.False(t, once.First("0"))
	require.True(t, once.First("a"), "the oldest warning is forgotten")
}

func TestRateLimitsEachKindInItsOwnWindow(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		rate := Rate{Lines: 2}
		allowed := func(kind string) (lines int) {
			for range 5 {
				if rate.Allow(kind) {
					lines++
				}
			}
			return lines
		}
		require.Equal(t, 2, allowed("a"))
		time.Sleep(40 * time.Second)
		require.Equal(t, 0, allowed("a"))
		require.Equal(t, 2, allowed("b"))
		time.Sleep(40 * time.Second)
		require.Equal(t, 2, allowed("a"))
		require.Equal(t, 0, allowed("b"))

		time.Sleep(time.Hour)
		require.Equal(t, 2, allowed("c"))
		require.Len(t, rate.windows, 1, "kinds that have stopped are forgotten")
	})
}
