package need

import (
	"hash/crc32"
	"os"
	"testing"
)

// InTurn spreads the rows of a table over variants that share the code under test, such as clients or set-ups. It
// returns the one variant whose turn it is at the given row. The long form gets all variants. So does a run that
// [OnlyVariable] limits to some servers, since the chosen variant might need another.
func InTurn[V any](row int, variants []V) []V {
	if Long() || os.Getenv(OnlyVariable) != "" || len(variants) == 0 {
		return variants
	}
	return []V{variants[row%len(variants)]}
}

// RowOf returns a row number for a test that is in no numbered table. Its name decides, so it is the same in every run.
func RowOf(t testing.TB) int { return int(crc32.ChecksumIEEE([]byte(t.Name())) >> 8) }
