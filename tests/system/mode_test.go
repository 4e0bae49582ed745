package system_test

import (
	"context"
	"database/sql"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// mode is how a worker maps messages to transactions. The zero value is one message per transaction.
type mode struct {
	Name        string
	Groups      int
	Concurrency int
	Batch       bool
	Chained     bool
}

var (
	single  = mode{Name: "single"}
	grouped = mode{Name: "groups", Groups: 50}
	chained = mode{Name: "chained", Chained: true}

	allModes = []mode{
		single,
		grouped,
		{Name: "concurrency", Concurrency: 12},
		{Name: "batch", Groups: 200, Batch: true},
		{Name: "concurrent-groups", Concurrency: 6, Groups: 50},
		{Name: "concurrent-batch", Concurrency: 6, Groups: 200, Batch: true},
	}

	// chainedModes need PostgreSQL and a driver of package pgxstore.
	chainedModes = []mode{chained, {Name: "concurrent-chained", Concurrency: 6, Chained: true}}
)

func (m mode) String() string { return m.Name }

func (m mode) options() []middleware.PluginOption {
	var options []middleware.PluginOption
	if m.Groups > 0 {
		options = append(options, middleware.Groups(m.Groups))
	}
	if m.Concurrency > 0 {
		options = append(options, middleware.Concurrency(m.Concurrency))
	}
	if m.Chained {
		options = append(options, middleware.ChainTransactions())
	}
	return options
}

// addBatchHandler adds the worker's handler as a middleware.Batch, which publishes through an Outbox.
func (w *worker) addBatchHandler(router *message.Router, store *deduplicator.Store, in message.Subscriber, out message.Publisher) {
	outbox := deduplicator.NewOutbox(store, out)
	router.AddPlugin(outbox.Plugin)
	router.AddConsumerHandler("effects", w.Topic, in, middleware.Batch(func(ctx context.Context, msgs []*message.Message) error {
		var all []*message.Message
		for _, msg := range msgs {
			outputs, err := w.handle(msg)
			if err != nil && len(msgs)%2 == 0 { // Otherwise bisection must find it.
				err = middleware.FailMessage(msg, err)
			}
			if err != nil {
				return err
			}
			all = append(all, outputs...)
		}
		return outbox.Publish(ctx, middleware.Tx(ctx), w.outputs(), all...)
	}))
}

// modesOfRound mixes modes in the first round, and gives each later round one. CHAOS_MODE sets one for all rounds.
func modesOfRound(t *testing.T, broker, round int) []mode {
	if name := os.Getenv("CHAOS_MODE"); name != "" {
		known := slices.Concat(allModes, chainedModes)
		i := slices.IndexFunc(known, func(m mode) bool { return m.Name == name })
		require.NotEqual(t, -1, i, "CHAOS_MODE is %q, must be one of %v", name, known)
		return []mode{known[i]}
	}
	if round == 0 && broker == 0 {
		return append(slices.Clone(chainedModes), single, grouped)
	}
	if round == 0 {
		// An Outbox keeps no order with the outputs that a handler returns, so batch handlers stay among themselves.
		return slices.DeleteFunc(slices.Clone(allModes), func(m mode) bool { return m.Batch != (broker == 2) })
	}
	return []mode{allModes[round%len(allModes)]}
}

// A worker reports these lines when it sees a feature in action.
const (
	uses              = "uses "
	sharedTransaction = "a transaction for several messages"
	parallelShard     = "more handlers at a time than there are shards"
	openedByCommit    = "a transaction that another's commit has opened"
)

// usage watches a worker's handler calls, so that a run cannot pass because its mode never came into play.
type usage struct {
	mu               sync.Mutex
	lastTx           *sql.Tx
	running          int
	shared, parallel sync.Once
	chained          atomic.Bool
}

func (u *usage) observe(tx *sql.Tx, report func(string)) (finished func()) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if tx == u.lastTx {
		u.shared.Do(func() { report(uses + sharedTransaction) })
	}
	u.running++
	if u.running > brokers.Shards {
		u.parallel.Do(func() { report(uses + parallelShard) })
	}
	return func() {
		u.mu.Lock()
		defer u.mu.Unlock()
		u.running--
		u.lastTx = tx
	}
}

// observeChain costs a statement for each message until it has seen a chain.
func (u *usage) observeChain(ctx context.Context, report func(string)) error {
	if u.chained.Load() {
		return nil
	}
	var inChain bool
	err := middleware.Tx(ctx).QueryRowContext(ctx, testdb.InChain).Scan(&inChain)
	if inChain && !u.chained.Swap(true) {
		report(uses + openedByCommit)
	}
	return err
}

func (tr *trial) checkUsage(m mode) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	switch {
	case m.Chained:
		require.Contains(tr, tr.used, openedByCommit)
		require.NotContains(tr, tr.used, sharedTransaction)
	case m.Groups > 0:
		require.Contains(tr, tr.used, sharedTransaction)
	case m.Concurrency > 0:
		require.Contains(tr, tr.used, parallelShard)
	}
}
