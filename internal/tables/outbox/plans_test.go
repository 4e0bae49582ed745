package outbox

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestStatementsArePlannedAgainOnlyWhenTheTableHasGrown(t *testing.T) {
	t.Parallel()
	var plans planCache
	for _, step := range []struct {
		kibibytes int64
		want      string
	}{
		{0, "q"}, {120, "q"}, // A small table keeps the plain text.
		{200, "q /* 1 */"}, {700, "q /* 1 */"}, {800, "q /* 2 */"},
		{0, "q /* 2 */"}, {200, "q /* 3 */"}, // Plans may have been made again while the table was empty.
	} {
		plans.noteSize(step.kibibytes << 10)
		require.Equal(t, step.want, plans.current("q"), "at %d KiB", step.kibibytes)
	}
}

func TestRepeatedBurstsDoNotFillAStatementCache(t *testing.T) {
	t.Parallel()
	var plans planCache
	texts := map[string]bool{}
	for range 100 {
		plans.noteSize(0)
		plans.noteSize(replanBytes)
		texts[plans.current("q")] = true
	}
	require.Len(t, texts, planGenerations)
}
