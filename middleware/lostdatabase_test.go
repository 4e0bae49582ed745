package middleware_test

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// suspectLog counts, for each key, the lines that say that the database was lost while its message ran.
type suspectLog struct {
	watermill.NopLogger
	mu    sync.Mutex
	byKey map[string]int
}

func (l *suspectLog) With(watermill.LogFields) watermill.LoggerAdapter { return l }

func (l *suspectLog) Info(title string, fields watermill.LogFields) {
	if key, ok := fields["key"].(string); ok && title == "Database was lost while the message ran" {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.byKey[key]++
	}
}

func (l *suspectLog) counts() map[string]int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return maps.Clone(l.byKey)
}

// virtualFailuresOnPostgres is virtualFailures for groups. On SQLite, a group's connection that is cut keeps its lock.
func virtualFailuresOnPostgres(t *testing.T, name string, test func(r *failureRig)) {
	t.Helper()
	t.Run(name, func(t *testing.T) {
		t.Parallel()
		database := testdb.Create(t, testdb.PGX)
		synctest.Test(t, func(t *testing.T) {
			r := asPlain(newRig(t, database))
			test(&failureRig{plainRig: r, poisoned: strictTopic(), down: r.outageSwitch()})
		})
	})
}

func TestLogNamesTheMessageThatCrashesTheDatabase(t *testing.T) {
	t.Parallel()
	const crashes = 3
	for _, mode := range []string{"middlewares", "plugin", "Groups", "Batch"} {
		virtualFailuresOnPostgres(t, mode, func(r *failureRig) {
			log := &suspectLog{byKey: map[string]int{}}
			var crashed atomic.Int32
			handler := func(msg *message.Message) error {
				if msg.Metadata["event_id"] == "heavy" && crashed.Add(1) <= crashes {
					r.down.Store(true)
					time.AfterFunc(2*time.Second, func() { r.down.Store(false) })
				}
				return effect(msg)
			}
			broker := aheadtest.NewSingleShard()
			broker.Send(event("first"), event("heavy"), event("last"))
			switch mode {
			case "middlewares":
				deduplication := must(middleware.NewDeduplication(r.store, byID, middleware.Logger(log)))(r)
				r.router.AddMiddleware(r.failureHandling(), deduplication)
			case "plugin":
				r.router.AddPlugin(deduplicate(r.store, byID, middleware.Logger(log)))
			default:
				r.router.AddPlugin(deduplicate(r.store, byID, middleware.Logger(log), middleware.Groups(10)))
			}
			if each := handler; mode == "Batch" {
				handler = middleware.Batch(func(_ context.Context, msgs []*message.Message) error {
					for _, msg := range msgs {
						if err := each(msg); err != nil {
							return err
						}
					}
					return nil
				})
			}
			r.router.AddConsumerHandler("stock", "orders", broker, handler)
			r.run(r.router)
			broker.AwaitAcks(r)
			time.Sleep(5 * time.Second) // The store is still ending the lost sessions, which it tries once a second.

			r.wantEffectCount(3)
			counts := log.counts()
			wantEqual(r, crashes, counts["heavy"])
			if mode != "Batch" { // A Batch handler runs for all its messages at once.
				wantEqual(r, []string{"heavy"}, slices.Collect(maps.Keys(counts)))
			}
		})
	}
}

func TestLogSuspectsNoMessageThatArrivesDuringAnOutage(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "middlewares", func(r *failureRig) {
		log := &suspectLog{byKey: map[string]int{}}
		r.start(effect, chain{r.failureHandling(), must(middleware.NewDeduplication(r.store, byID, middleware.Logger(log)))(r)})
		r.down.Store(true)
		r.sendAndSleep("1", time.Minute)
		wantEqual(r, 1, min(1, len(r.logLines("Message waits"))))
		r.down.Store(false)
		r.shard.AwaitAcks(r)
		wantEqual(r, 0, len(log.counts()))
	})
}
