// Package seeds gives random tests a seed with which a run can be repeated.
package seeds

import (
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
)

// FromEnv returns the number in an environment variable, or a random one if that is empty. It logs the setting that
// repeats the run.
func FromEnv(t testing.TB, variable string) uint64 {
	t.Helper()
	seed := rand.Uint64N(1 << 32)
	if text := os.Getenv(variable); text != "" {
		var err error
		if seed, err = strconv.ParseUint(text, 10, 64); err != nil {
			t.Fatalf("%s: %v", variable, err)
		}
	}
	t.Logf("%s=%d", variable, seed)
	return seed
}
