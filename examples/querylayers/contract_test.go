package querylayers_test

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"sync"
	"testing"

	"github.com/avito-tech/go-transaction-manager/trm/v2"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/examples/querylayers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

var errPlanned = errors.New("planned")

// contract is what every repository does once it has the result of JoinDB. Each case begins with ten apples.
var contract = map[string]func(t *testing.T, s *service){
	"a duplicate has no effect":                            duplicateHasNoEffect,
	"a failed attempt is undone":                           failedAttemptIsUndone,
	"writes commit only with the message":                  writesCommitOnlyWithTheMessage,
	"nested transactions end with the enclosing one":       nestedTransactionsEndWithTheEnclosingOne,
	"a failed nested transaction is undone":                failedNestedTransactionIsUndone,
	"a failed optional step is undone":                     failedOptionalStepIsUndone,
	"goroutines lose no update":                            goroutinesLoseNoUpdate,
	"outputs are published only if their writes commit":    outputsFollowTheirWrites,
	"AfterCommit can use the repository":                   afterCommitCanUseTheRepository,
	"outside a handler, transactions commit by themselves": transactionsOutsideAHandlerCommit,
}

func TestUnchangedRepositoriesJoinTheMessagesTransaction(t *testing.T) {
	t.Parallel()
	for layerName, l := range layers {
		for protectionName, protect := range protections {
			t.Run(layerName+"/"+protectionName, func(t *testing.T) {
				t.Parallel()
				s := startService(t, l, protect)
				for name, test := range contract {
					t.Run(name, func(t *testing.T) {
						testdb.Exec(t, s.pool, "DELETE FROM stocks")
						testdb.Exec(t, s.pool, "INSERT INTO stocks VALUES ('apple', 10)")
						test(t, s)
					})
				}
				require.Empty(t, s.warnings())
			})
		}
	}
}

func TestRepositoriesImportNothingOfTheLibrary(t *testing.T) {
	t.Parallel()
	const library = "github.com/watermillidempotent/watermill-idempotent"
	list := exec.CommandContext(t.Context(), "go", "list", "-deps", "-f", "{{with .Module}}{{.Path}}{{end}}", ".")
	modules := strings.Fields(string(testdb.Must(list.Output())(t)))
	require.Contains(t, modules, "gorm.io/gorm")
	require.NotContains(t, modules, library)
}

// An independent transaction cannot exist within the message's, and waits for the one that encloses it.
func TestPropagationRequiresNewFailsTheAttemptAndCommitsNothing(t *testing.T) {
	t.Parallel()
	s := startService(t, layer{openPool: openPGXStore, open: managerWith(trm.PropagationRequiresNew)}, withMiddleware)
	ignoring := func(ctx context.Context) error {
		assert.Error(t, s.stocks.InTx(ctx, func(ctx context.Context, stocks querylayers.Stocks) error {
			assert.NoError(t, stocks.Add(ctx, "outer", 1))
			assert.Error(t, stocks.InTx(ctx, adding("inner", nil)))
			return nil
		}))
		return nil
	}
	s.deliverAndWantAttempts(t, ignoring, func(context.Context) error { return nil })
	require.Empty(t, s.committed(t))
}

// adding returns a transaction's body that adds one of a product, and then returns result.
func adding(product string, result error) querylayers.Work {
	return func(ctx context.Context, stocks querylayers.Stocks) error {
		if err := stocks.Add(ctx, product, 1); err != nil {
			return err
		}
		return result
	}
}

// thenFail returns an attempt that fails after run has succeeded.
func thenFail(t *testing.T, run attempt) attempt {
	return func(ctx context.Context) error {
		assert.NoError(t, run(ctx))
		return errPlanned
	}
}

// sell writes once with a single statement, and once in a transaction of the repository.
func (s *service) sell(ctx context.Context) error {
	return errors.Join(s.stocks.Add(ctx, "pear", 1), querylayers.Take(ctx, s.stocks, "apple"))
}

func duplicateHasNoEffect(t *testing.T, s *service) {
	s.deliverAndWantAttempts(t, s.sell)
	s.deliverAndWantAttempts(t) // The duplicate gets none.
	require.Equal(t, quantities{"apple": 9, "pear": 1}, s.committed(t))
}

func failedAttemptIsUndone(t *testing.T, s *service) {
	s.deliverAndWantAttempts(t, thenFail(t, s.sell), s.sell)
	require.Equal(t, quantities{"apple": 9, "pear": 1}, s.committed(t))
}

func writesCommitOnlyWithTheMessage(t *testing.T, s *service) {
	var inside, outside int
	s.deliverAndWantAttempts(t, func(ctx context.Context) (err error) {
		assert.NoError(t, s.stocks.Set(ctx, "apple", 3))
		assert.NoError(t, s.pool.QueryRowContext(ctx, "SELECT quantity FROM stocks").Scan(&outside))
		inside, err = s.stocks.Lock(ctx, "apple")
		return err
	})
	require.Equal(t, 3, inside, "the handler reads its own write")
	require.Equal(t, 10, outside, "another connection does not see it before the commit")
	require.Equal(t, quantities{"apple": 3}, s.committed(t))
}

func nestedTransactionsEndWithTheEnclosingOne(t *testing.T, s *service) {
	nest := func(ctx context.Context, product string, result error) error {
		return s.stocks.InTx(ctx, func(ctx context.Context, stocks querylayers.Stocks) error {
			assert.NoError(t, stocks.InTx(ctx, adding(product, nil)))
			assert.NoError(t, querylayers.Take(ctx, stocks, "apple"))
			return result
		})
	}
	run := func(ctx context.Context) error {
		assert.ErrorIs(t, nest(ctx, "undone", errPlanned), errPlanned)
		return nest(ctx, "kept", nil)
	}
	s.deliverAndWantAttempts(t, thenFail(t, run), run)
	require.Equal(t, quantities{"apple": 9, "kept": 1}, s.committed(t))
}

func failedNestedTransactionIsUndone(t *testing.T, s *service) {
	s.deliverAndWantAttempts(t, func(ctx context.Context) error {
		_ = s.stocks.InTx(ctx, func(ctx context.Context, stocks querylayers.Stocks) error {
			assert.NoError(t, stocks.Add(ctx, "outer", 1))
			err := stocks.InTx(ctx, adding("inner", errPlanned))
			assert.ErrorIs(t, err, errPlanned)
			if s.isFlat { // Only the enclosing transaction can undo it.
				return err
			}
			return nil
		})
		return querylayers.Take(ctx, s.stocks, "apple")
	})
	want := quantities{"apple": 9, "outer": 1}
	if s.isFlat {
		delete(want, "outer")
	}
	require.Equal(t, want, s.committed(t))
}

func failedOptionalStepIsUndone(t *testing.T, s *service) {
	s.deliverAndWantAttempts(t, func(ctx context.Context) error {
		assert.NoError(t, s.stocks.Add(ctx, "before", 1))
		assert.ErrorIs(t, s.stocks.InTx(ctx, adding("given up", errPlanned)), errPlanned)
		assert.Error(t, s.stocks.InTx(ctx, func(ctx context.Context, stocks querylayers.Stocks) error {
			assert.NoError(t, stocks.Add(ctx, "refused", 1))
			return stocks.Add(ctx, "apple", 1) // The database refuses the duplicate key.
		}))
		return s.stocks.Add(ctx, "after", 1)
	})
	require.Equal(t, quantities{"apple": 10, "before": 1, "after": 1}, s.committed(t))
}

// Each goroutine has a read-modify-write, a single statement, and a rollback that must not undo the others' writes.
func goroutinesLoseNoUpdate(t *testing.T, s *service) {
	const goroutines = 8
	want := quantities{"apple": 10 - goroutines}
	for i := range goroutines {
		want[fmt.Sprint("kept ", i)] = 1
	}
	run := func(ctx context.Context) error {
		var group sync.WaitGroup
		for i := range goroutines {
			group.Go(func() {
				assert.NoError(t, querylayers.Take(ctx, s.stocks, "apple"))
				assert.ErrorIs(t, s.stocks.InTx(ctx, adding(fmt.Sprint("undone ", i), errPlanned)), errPlanned)
				assert.NoError(t, s.stocks.Add(ctx, fmt.Sprint("kept ", i), 1))
			})
		}
		group.Wait()
		return nil
	}
	s.deliverAndWantAttempts(t, thenFail(t, run), run)
	require.Equal(t, want, s.committed(t))
}

func outputsFollowTheirWrites(t *testing.T, s *service) {
	addAndPublish := func(product string, result error) querylayers.Work {
		return func(ctx context.Context, stocks querylayers.Stocks) error {
			assert.NoError(t, stocks.Add(ctx, product, 1))
			assert.NoError(t, s.publish(ctx, product))
			return result
		}
	}
	s.deliverAndWantAttempts(t,
		func(ctx context.Context) error {
			return addAndPublish("in a failed attempt", errPlanned)(ctx, s.stocks)
		},
		func(ctx context.Context) error {
			assert.NoError(t, addAndPublish("before", nil)(ctx, s.stocks))
			assert.ErrorIs(t, s.stocks.InTx(ctx, addAndPublish("rolled back", errPlanned)), errPlanned)
			assert.NoError(t, s.stocks.InTx(ctx, addAndPublish("committed", nil)))
			assert.ErrorIs(t, s.stocks.InTx(ctx, addAndPublish("rolled back last", errPlanned)), errPlanned)
			return nil
		})
	require.ElementsMatch(t, []string{"before", "committed"}, s.published(t))
	require.Equal(t, quantities{"apple": 10, "before": 1, "committed": 1}, s.committed(t))
}

// The functions have the message's context, whose transaction has ended by then.
func afterCommitCanUseTheRepository(t *testing.T, s *service) {
	var seen []int
	run := func(ctx context.Context) error {
		middleware.AfterCommit(ctx, func() {
			quantity, err := s.stocks.Lock(ctx, "apple")
			seen = append(seen, quantity)
			assert.NoError(t, errors.Join(err, s.stocks.InTx(ctx, adding("afterwards", nil))))
		})
		return querylayers.Take(ctx, s.stocks, "apple")
	}
	s.deliverAndWantAttempts(t, thenFail(t, run), run)
	require.Equal(t, []int{9}, seen)
	require.Equal(t, quantities{"apple": 9, "afterwards": 1}, s.committed(t))
}

func transactionsOutsideAHandlerCommit(t *testing.T, s *service) {
	ctx := t.Context()
	require.NoError(t, s.sell(ctx))
	require.ErrorIs(t, s.stocks.InTx(ctx, adding("undone", errPlanned)), errPlanned)
	require.Equal(t, quantities{"apple": 9, "pear": 1}, s.committed(t))

	// There are more of them than the pool has connections, and only the row's lock separates them.
	var requests sync.WaitGroup
	for range 9 {
		requests.Go(func() { assert.NoError(t, querylayers.Take(ctx, s.stocks, "apple")) })
	}
	requests.Wait()
	require.Equal(t, quantities{"apple": 0, "pear": 1}, s.committed(t))
}
