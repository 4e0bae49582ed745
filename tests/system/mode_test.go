package system_test

import (
	"database/sql"
	"os"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// mode is how a worker maps messages to transactions. The zero value is one message per transaction.
type mode struct {
	Name   string
	Groups int
}

var (
	single  = mode{Name: "single"}
	grouped = mode{Name: "groups", Groups: 50}

	allModes = []mode{single, grouped}
)

func (m mode) String() string { return m.Name }

func (m mode) options() []middleware.Option {
	var options []middleware.Option
	if m.Groups > 0 {
		options = append(options, middleware.Groups(m.Groups))
	}
	return options
}

// modesOfRound mixes all modes in the first round, and gives each later round one. CHAOS_MODE sets one for all rounds.
func modesOfRound(t *testing.T, round int) []mode {
	if name := os.Getenv("CHAOS_MODE"); name != "" {
		i := slices.IndexFunc(allModes, func(m mode) bool { return m.Name == name })
		require.NotEqual(t, -1, i, "CHAOS_MODE is %q, must be one of %v", name, allModes)
		return []mode{allModes[i]}
	}
	if round == 0 {
		return allModes
	}
	return []mode{allModes[round%len(allModes)]}
}

// A worker reports these lines when it sees a feature in action.
const (
	uses              = "uses "
	sharedTransaction = "a transaction for several messages"
)

// usage watches a worker's handler calls, so that a run cannot pass because its mode never came into play.
type usage struct {
	mu     sync.Mutex
	lastTx *sql.Tx
	shared sync.Once
}

func (u *usage) observe(tx *sql.Tx, report func(string)) (finished func()) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if tx == u.lastTx {
		u.shared.Do(func() { report(uses + sharedTransaction) })
	}
	return func() {
		u.mu.Lock()
		defer u.mu.Unlock()
		u.lastTx = tx
	}
}

func (tr *trial) checkUsage(m mode) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	if m.Groups > 0 {
		require.Contains(tr, tr.used, sharedTransaction)
	}
}
