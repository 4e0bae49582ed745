package need

import "os"

// InTurn spreads the rows of a table over variants that share the code under test, such as clients or set-ups. It
// returns the one variant whose turn it is at the given row. The long form gets all variants. So does a run that
// [OnlyVariable] limits to some servers, since the chosen variant might need another.
func InTurn[V any](row int, variants []V) []V {
	if Long() || os.Getenv(OnlyVariable) != "" || len(variants) == 0 {
		return variants
	}
	return []V{variants[row%len(variants)]}
}
