package limiter

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// queueTransactions starts n transactions of a handler, one after the other. Each reports its number once it has
// a slot, and keeps the slot until ctx ends or it receives from finish.
func queueTransactions(ctx context.Context, l *Limiter, handler string, n int) (started chan int, finish chan struct{}) {
	started, finish = make(chan int, n), make(chan struct{})
	for i := range n {
		go func() {
			release, err := l.Acquire(ctx, handler)
			if err != nil {
				return
			}
			started <- i
			select {
			case <-finish:
			case <-ctx.Done():
				release() // The rollback does that, and the caller again.
			}
			release()
		}()
		synctest.Wait()
	}
	return started, finish
}

func TestLimiterServesInOrderOfArrival(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		started, finish := queueTransactions(t.Context(), New(func() int { return 2 }), "stock", 6)
		if len(started) != 2 {
			t.Fatalf("%d transactions run, want 2", len(started))
		}
		var order []int
		for range 6 {
			order = append(order, wait.Receive(t, "a transaction to get its slot", started))
			finish <- struct{}{}
			synctest.Wait()
		}
		if !slices.IsSorted(order) {
			t.Errorf("order %v", order)
		}
	})
}

func TestLimiterFreesSlotsWhenContextsEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := New(func() int { return 2 })
		ctx, cancel := context.WithCancel(t.Context())
		queueTransactions(ctx, l, "stock", 5)
		started, _ := queueTransactions(t.Context(), l, "stock", 5)
		cancel()
		synctest.Wait()
		if len(started) != 2 {
			t.Errorf("%d transactions run, want 2", len(started))
		}
		if _, err := l.Acquire(ctx, "stock"); !errors.Is(err, context.Canceled) {
			t.Errorf("error %v, want that of the context", err)
		}
	})
}

func TestLimiterSharesSlotsWithASlowHandler(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := New(func() int { return 8 })
		l.Register("fast")
		slow, finish := queueTransactions(t.Context(), l, "slow", 100)
		fast, _ := queueTransactions(t.Context(), l, "fast", 100)
		if len(slow) != 7 || len(fast) != 1 {
			t.Fatalf("%d slow and %d fast transactions run, want 7 and 1", len(slow), len(fast))
		}
		for range 10 {
			finish <- struct{}{}
			synctest.Wait()
		}
		if len(fast) != 4 {
			t.Errorf("the second handler has %d of 8 slots, want half", len(fast))
		}
	})
}

func TestLimiterLendsHalfOfItsSlotsToStatements(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := New(func() int { return 8 })
		transactions, finish := queueTransactions(t.Context(), l, "stock", 100)
		statements := make(chan struct{}, 100)
		for range cap(statements) {
			go func() {
				if _, err := l.AcquireStatement(t.Context()); err == nil {
					statements <- struct{}{}
				}
			}()
		}
		synctest.Wait()
		if len(statements) != 1 {
			t.Fatalf("%d statements run while all slots are taken, want 1", len(statements))
		}
		const finished = 10
		for range finished {
			finish <- struct{}{}
			synctest.Wait()
		}
		if running := len(transactions) - finished; running != 4 || len(statements) != 5 {
			t.Errorf("%d transactions and %d statements run, want 4 and 5", running, len(statements))
		}
	})
}

func TestDefaultTransactionsLeaveRoom(t *testing.T) {
	for _, test := range []struct{ pool, server, want int }{
		{0, 100, 40}, {0, 151, 60}, {0, 5000, 128}, {0, 1, 1}, {0, 0, 40},
		{1, 100, 1}, {2, 0, 1}, {4, 100, 3}, {10, 100, 8}, {34, 100, 32}, {500, 100, 88},
	} {
		if got := Default(test.pool, test.server); got != test.want {
			t.Errorf("%+v: got %d", test, got)
		}
	}
}

// occupy starts a transaction that has its slot for a time, again and again. It adds that time to total.
func occupy(ctx context.Context, acquire func(context.Context, string) (func(), error), handler string, takes time.Duration, total chan time.Duration) {
	for {
		release, err := acquire(ctx, handler)
		if err != nil || ctx.Err() != nil {
			return
		}
		total <- takes + <-total
		time.Sleep(takes)
		release()
	}
}

func TestLimiterSharesSlotsBetweenRetriesAndLiveMessagesOfAllHandlers(t *testing.T) {
	const fast, slow, length = 100 * time.Millisecond, 3 * time.Second, 2 * time.Minute
	for name, tt := range map[string]struct {
		shards, retryingHandlers int
		liveTakes, retryTakes    time.Duration
		live, retries            float64 // the least slots in use, of 8
	}{
		"slow retries of another handler":  {16, 1, fast, slow, 6, 2},
		"slow retries of many handlers":    {16, 10, fast, slow, 4, 2},
		"slow retries beside a lone shard": {1, 10, fast, slow, 1, 5},
		"slow live messages":               {64, 1, slow, fast, 6, 2},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), length)
			defer cancel()
			l := New(func() int { return 8 })
			live, retries := make(chan time.Duration, 1), make(chan time.Duration, 1)
			live <- 0
			retries <- 0
			for i := range 6 * tt.retryingHandlers {
				go occupy(ctx, l.AcquireRetry, strconv.Itoa(i/6), tt.retryTakes, retries)
			}
			synctest.Wait()
			for range tt.shards {
				go occupy(ctx, l.Acquire, "live", tt.liveTakes, live)
			}
			time.Sleep(length + 2*slow)
			gotLive, gotRetries := float64(<-live)/float64(length), float64(<-retries)/float64(length)
			if gotLive < 0.9*tt.live || gotRetries < 0.9*tt.retries {
				t.Errorf("%s: live messages had %.1f slots and retries %.1f, want %v and %v",
					name, gotLive, gotRetries, tt.live, tt.retries)
			}
		})
	}
}
