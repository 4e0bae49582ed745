package middleware_test

import (
	"context"
	"database/sql"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// errorRig runs a row of the table in docs/guides/errors.md, in one mode and in virtual time. The event "bad" meets the
// row's error until the rig is repaired. The event "later" of the same entity follows it, and then one of another entity.
type errorRig struct {
	*failureRig
	isPlugin   bool
	isRepaired atomic.Bool
	failures   atomic.Int32 // the handler's calls for bad events

	failuresBeforeLater atomic.Int32
}

func withErrorRigs(t *testing.T, name string, test func(r *errorRig)) {
	t.Helper()
	for mode, isPlugin := range map[string]bool{"middlewares": false, "plugin": true} {
		t.Run(name+"/"+mode, func(t *testing.T) {
			virtualdb.Run(t, func(t *testing.T, db *sql.DB) { // The plugin reads its pauses from the database's clock.
				r := asPlain(newRigOn(t, db))
				test(&errorRig{failureRig: &failureRig{plainRig: r, poisoned: strictTopic(), down: r.outageSwitch()}, isPlugin: isPlugin})
			})
		})
	}
}

// publishedEvent has its order as the partition key, as a publisher of this module sets it.
func publishedEvent(id, order string) *message.Message {
	return event(id, "order_id", order, ordering.PartitionKeyMetadata, order)
}

// startFailing starts the mode's default set-up with Concurrency(16). Fail handles the bad events, after their write.
func (r *errorRig) startFailing(fail message.NoPublishHandlerFunc, timeout ...message.HandlerMiddleware) {
	handler := func(msg *message.Message) error {
		if hasIDPrefix(msg, "later") {
			r.failuresBeforeLater.Store(r.failures.Load())
		}
		if err := effect(msg); err != nil || !hasIDPrefix(msg, "bad") || r.isRepaired.Load() {
			return err
		}
		r.failures.Add(1)
		return fail(msg)
	}
	if r.isPlugin {
		r.router.AddMiddleware(timeout...)
		r.router.AddPlugin(deduplicate(r.store, byID, middleware.Concurrency(16), middleware.Logger(r.log)))
		r.start(handler)
		return
	}
	r.start(handler, chain{r.failureHandling()}, timeout, chain{r.concurrency(16), r.deduplication()})
}

// sendWithFollowersAndSleep sends bad, and then the events "later" of the order "a" and "other" of the order "b".
func (r *errorRig) sendWithFollowersAndSleep(bad *message.Message, wait time.Duration) {
	r.shard.Send(bad, publishedEvent("later", "a"), publishedEvent("other", "b"))
	time.Sleep(wait)
}

func (r *errorRig) wantEffects(ids ...string) {
	r.Helper()
	r.want(len(ids), "SELECT COUNT(*) FROM effects")
	r.want(len(ids), "SELECT COUNT(DISTINCT id) FROM effects WHERE id IN ('"+strings.Join(ids, "', '")+"')")
}

func (r *errorRig) wantSetAside(n int) {
	r.Helper()
	if r.isPlugin {
		r.want(n, "SELECT COUNT(*) FROM held_messages")
	} else {
		assert.Len(r, r.poisoned.ids(), n)
	}
}

// failureCounts says how often the handler fails in each mode.
type failureCounts struct{ middlewares, plugin int32 }

var (
	allAttempts = failureCounts{middlewares: 6, plugin: 3}
	oneAttempt  = failureCounts{middlewares: 1, plugin: 1}
)

// wantFailures checks how often the bad event has failed before its entity's later event ran.
func (r *errorRig) wantFailures(counts failureCounts) {
	r.Helper()
	want := counts.middlewares
	if r.isPlugin {
		want = counts.plugin
	}
	wantEqual(r, want, r.failuresBeforeLater.Load())
}

// wantRecovery ends the fault. The bad event must then take effect, without having been set aside.
func (r *errorRig) wantRecovery() {
	r.Helper()
	r.isRepaired.Store(true)
	r.shard.AwaitAcks(r)
	r.wantEffects("bad", "later", "other")
	r.wantSetAside(0)
}

func badEvent() *message.Message { return publishedEvent("bad", "a") }

// isSetAsideAfter is the row of an error that uses attempts.
func isSetAsideAfter(
	counts failureCounts, fail message.NoPublishHandlerFunc, timeout ...message.HandlerMiddleware,
) func(*errorRig) {
	return func(r *errorRig) {
		r.startFailing(fail, timeout...)
		r.sendWithFollowersAndSleep(badEvent(), 0)
		r.shard.AwaitAcks(r)
		r.wantFailures(counts)
		r.wantSetAside(1)
		r.wantEffects("later", "other")
	}
}

// waitsAfter is the row of an error that uses no attempt, and delays only its entity.
func waitsAfter(err error) func(*errorRig) {
	return func(r *errorRig) {
		r.startFailing(failsWith(err))
		r.sendWithFollowersAndSleep(badEvent(), time.Minute)
		assert.Greater(r, r.failures.Load(), int32(12))
		r.wantEffects("other")
		r.wantRecovery()
	}
}

// errorRows are named as in the table. The errors of PostgreSQL are imitated here; tests/compat/behaviour has real ones.
var errorRows = map[string]func(r *errorRig){
	"An ordinary error": isSetAsideAfter(allAttempts, failsWith(errNotYet)),
	"A panic":           isSetAsideAfter(allAttempts, func(*message.Message) error { panic("bug") }),
	"A nack":            isSetAsideAfter(allAttempts, func(msg *message.Message) error { msg.Nack(); return nil }),
	"`Permanent`":       isSetAsideAfter(oneAttempt, failsWith(middleware.Permanent(errNotYet))),
	"A missing key": func(r *errorRig) {
		r.startFailing(failsWith(errNotYet))
		r.sendWithFollowersAndSleep(publishedEvent("", "a"), time.Second)
		r.wantSetAside(1)
		r.wantEffects("later", "other")
	},
	"A conflict": func(r *errorRig) {
		r.startFailing(failsWith(errNotYet))
		first, changed := publishedEvent("first", "a"), publishedEvent("first", "a")
		changed.Payload = []byte("another payload")
		r.shard.Send(first)
		r.sendWithFollowersAndSleep(changed, time.Second)
		r.wantSetAside(1)
		r.wantEffects("first", "later", "other")
	},
	"`ErrStale`": func(r *errorRig) {
		r.startFailing(failsWith(ordering.ErrStale))
		r.sendWithFollowersAndSleep(badEvent(), time.Second)
		r.shard.AwaitAcks(r)
		r.wantFailures(oneAttempt)
		r.wantSetAside(0)
		r.wantEffects("later", "other")
	},
	"`RetryAfter`": isSetAsideAfter(failureCounts{middlewares: 6, plugin: 1},
		failsWith(middleware.RetryAfter(errNotYet, 5*time.Second))),
	"`RestHandler`":         isSetAsideAfter(allAttempts, failsWith(middleware.RestHandler(errNotYet, 100*time.Millisecond))),
	"`ErrUnavailable`":      waitsAfter(fmt.Errorf("provider: %w", deduplicator.ErrUnavailable)),
	"Watermill's `Timeout`": isSetAsideAfter(allAttempts, awaitsItsContext, watermillmw.Timeout(time.Second)),
	"`HandlerTimeout`":      isSetAsideAfter(oneAttempt, awaitsItsContext),

	"A foreign key violation": isSetAsideAfter(failureCounts{middlewares: 5 + 6, plugin: 3},
		failsWith(&pgconn.PgError{Code: "23503"})),
	"A deadlock":     waitsAfter(&pgconn.PgError{Code: "40P01"}),
	"A lock timeout": waitsAfter(&pgconn.PgError{Code: "55P03"}),
	"The database is unavailable": func(r *errorRig) {
		r.startFailing(failsWith(errNotYet))
		r.down.Store(true)
		r.sendWithFollowersAndSleep(badEvent(), time.Minute)
		wantEqual(r, 0, r.calls.Load())
		r.isRepaired.Store(true)
		r.down.Store(false)
		r.wantRecovery()
	},
	"The poison queue is unavailable": func(r *errorRig) {
		var isBack atomic.Bool
		refusal := func() error {
			if isBack.Load() {
				return nil
			}
			return errNotYet
		}
		r.poisoned.refuse = func(*message.Message) error { return refusal() }
		r.hook(func(_ context.Context, e sqlhook.Event) error {
			if e.Step == sqlhook.Statement && strings.HasPrefix(e.Query, "INSERT") && strings.Contains(e.Query, "held_messages") {
				return refusal()
			}
			return nil
		})
		r.startFailing(failsWith(middleware.Permanent(errNotYet)))
		r.sendWithFollowersAndSleep(badEvent(), time.Minute)
		r.wantEffects("other")
		isBack.Store(true)
		r.shard.AwaitAcks(r)
		assert.Equal(r, r.isPlugin, r.failures.Load() > 1, "only the plugin calls the handler again")
		r.wantSetAside(1)
		r.wantEffects("later", "other")
	},
	"A shutdown": func(r *errorRig) {
		r.startFailing(func(msg *message.Message) error {
			if msg.Metadata.Get("event_id") == "bad, but ends" {
				time.Sleep(5 * time.Second)
				return msg.Context().Err()
			}
			return awaitsItsContext(msg)
		})
		for _, msg := range []*message.Message{publishedEvent("bad, but ends", "c"), badEvent()} {
			r.shard.Send(msg)
			time.Sleep(time.Second)
		}
		r.stop()
		r.wantSetAside(0)
		r.wantEffects("bad, but ends")
	},
}

func TestEachErrorHasTheOutcomeThatTheGuideStates(t *testing.T) {
	t.Parallel()
	_, table, _ := strings.Cut(string(must(os.ReadFile("../docs/guides/errors.md"))(t)), "\n| Error |")
	table, _, _ = strings.Cut(table, "\n\n")
	var printed []string
	for _, match := range regexp.MustCompile(`\n\| (.*?) \|`).FindAllStringSubmatch(table, -1) {
		printed = append(printed, match[1])
	}
	assert.ElementsMatch(t, printed, slices.Collect(maps.Keys(errorRows)))
	for name, test := range errorRows {
		withErrorRigs(t, name, test)
	}
}

func TestSixteenPausingMessagesStopTheHandlerOnlyUnderTheMiddlewares(t *testing.T) {
	t.Parallel()
	withErrorRigs(t, "RetryAfter", func(r *errorRig) {
		r.startFailing(failsWith(middleware.RetryAfter(errNotYet, time.Minute)))
		for i := range 16 {
			r.shard.Send(publishedEvent(fmt.Sprint("bad", i), fmt.Sprint(i)))
		}
		time.Sleep(10 * time.Second)
		r.shard.Send(publishedEvent("other", "b"))
		time.Sleep(40 * time.Second)
		if r.isPlugin {
			r.wantEffects("other")
		} else {
			r.wantEffects()
		}
	})
}
