package middleware_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// What the log of the plain middlewares tells an operator.

var errShipping = fmt.Errorf("%w: shipping API: 503", deduplicator.ErrUnavailable)

// lastLine ends the test if nothing with that title was logged.
func (r *plainRig) lastLine(title string) logs.Entry {
	r.Helper()
	lines := r.logLines(title)
	if len(lines) == 0 {
		r.Fatalf("no line says %q: %v", title, r.log.Errors())
	}
	return lines[len(lines)-1]
}

func wantFields(t testing.TB, line logs.Entry, want map[string]string) {
	t.Helper()
	for name, value := range want {
		wantEqual(t, name+"="+value, fmt.Sprint(name, "=", line.Fields[name]))
	}
}

func TestWaitLineCountsTheMessagesAndListsTheTenLongestWaitingEntities(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "twelve orders", func(r *failureRig) {
		began := time.Now()
		r.start(func(msg *message.Message) error {
			if msg.Metadata["order_id"] == "order-0" && time.Since(began) > 20*time.Second {
				return nil
			}
			return errShipping
		}, chain{r.failureHandling(), r.concurrency(4), r.deduplication()})
		for i := range 13 {
			r.shard.Send(orderEvent{id: fmt.Sprint("event-", i), order: fmt.Sprint("order-", i), version: "1"}.message())
			time.Sleep(time.Second)
		}
		wantFields(r, r.lastLine("Message waits"), map[string]string{"entity": "order-0", "key": "event-0", "waiting": "1"})
		time.Sleep(time.Minute)
		line := r.lastLine("Message waits")
		wantFields(r, line, map[string]string{"handler": "stock", "reason": "unavailable", "waiting": "12"})
		listed := strings.Split(fmt.Sprint(line.Fields["longest_waiting"]), ", ")
		wantEqual(r, 10, len(listed))
		for i, entry := range listed {
			entity, waited, _ := strings.Cut(strings.TrimSuffix(entry, ")"), " (")
			wantEqual(r, fmt.Sprint("order-", i+1), entity)
			wantEqual(r, true, must(time.ParseDuration(waited))(r) >= time.Duration(59-i)*time.Second)
		}
	})
}

func TestWaitLineCountsOnlyItsOwnHandlersMessages(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "two handlers", func(r *failureRig) {
		waiting := map[string]int{"stock": 2, "mail": 3}
		r.router.AddMiddleware(r.failureHandling(), r.concurrency(4))
		for handler, n := range waiting {
			broker := aheadtest.NewSingleShard()
			broker.Send(eventsOfOrders(handler, n)...)
			r.router.AddConsumerHandler(handler, "orders", broker, failsWith(errShipping))
		}
		r.run(r.router)
		time.Sleep(90 * time.Second)
		lines := r.logLines("Message waits")
		wantEqual(r, 4, len(lines))
		for _, line := range lines[2:] {
			handler := fmt.Sprint(line.Fields["handler"])
			wantFields(r, line, map[string]string{"waiting": fmt.Sprint(waiting[handler])})
			wantEqual(r, waiting[handler], strings.Count(fmt.Sprint(line.Fields["longest_waiting"]), handler))
		}
	})
}

func TestWaitLineBlamesTheDatabaseOnlyForItsOwnOutage(t *testing.T) {
	onProtections(t, func(r *failureRig, protection chain) {
		r.start(failsWith(errShipping), chain{r.failureHandling()}, protection)
		r.sendAndSleep("1", 30*time.Second)
		line := r.lastLine("Message waits")
		wantFields(r, line, map[string]string{"source": "handler"})
		wantEqual(r, "shipping API: 503", line.Err.Error())

		r.down.Store(true)
		time.Sleep(time.Minute)
		line = r.lastLine("Message waits")
		wantFields(r, line, map[string]string{"source": "database"})
		wantErrorText(r, line.Err, "database is not available")
		r.down.Store(false)
	})
}

func TestWaitLineOmitsTheDatabaseHoweverTheUserWrapsErrUnavailable(t *testing.T) {
	t.Parallel()
	for want, err := range map[string]error{
		"shipping API":                       fmt.Errorf("shipping API: %w", deduplicator.ErrUnavailable),
		"a dependency is not available":      deduplicator.ErrUnavailable,
		`503\na dependency is not available`: errors.Join(errors.New("503"), deduplicator.ErrUnavailable),
		"shipping API: 503":                  middleware.RetryAfter(errShipping, time.Second),
	} {
		for place, position := range map[string]int{"before the partitioning": 1, "before the transaction": 2, "inside": 3} {
			virtualFailures(t, want+", "+place, func(r *failureRig) {
				all := chain{r.failureHandling(), r.partitioning(), r.deduplication()}
				r.start(effect, all[:position], chain{before(failsWith(err))}, all[position:])
				r.shard.Send(event("1", "order_id", "a", ordering.PartitionKeyMetadata, "a"))
				time.Sleep(time.Second)
				line := r.lastLine("Message waits")
				wantFields(r, line, map[string]string{"source": "handler", "entity": "a"})
				wantEqual(r, want, line.Err.Error())
				wantErrorIs(r, line.Err, deduplicator.ErrUnavailable)
			})
		}
	}
}

func TestEveryLineAboutAHangingMessageNamesItsEntity(t *testing.T) {
	t.Parallel()
	for name, build := range map[string]func(r *failureRig) chain{
		"partitioning":    func(r *failureRig) chain { return chain{r.concurrency(4), r.deduplication()} },
		"stale rejection": func(r *failureRig) chain { return chain{r.deduplication(), r.staleRejection()} },
		"versions alone":  func(r *failureRig) chain { return chain{r.staleRejection()} },
	} {
		virtualFailures(t, name, func(r *failureRig) {
			r.start(awaitsItsContext, chain{r.failureHandling(), watermillmw.Timeout(40 * time.Second)}, build(r))
			r.sendAndSleep("1", 10*time.Minute)
			for _, title := range []string{"Handler is still running", "Message failed", "Message poisoned"} {
				wantFields(r, r.lastLine(title), map[string]string{"entity": "a"})
			}
		})
	}
}

func TestManyWaitingMessagesWithOddEntitiesLogTwoShortLinesAMinute(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "800 on eight shards", func(r *failureRig) {
		broker := aheadtest.New(8)
		r.startOn(broker, failsWith(errShipping), r.failureHandling(), r.concurrency(16))
		for shard := range 8 {
			broker.Add(shard,
				orderEvent{id: "odd", order: fmt.Sprint("line\nbreak", shard, strings.Repeat("x", 1<<20)), version: "1"}.message())
		}
		time.Sleep(time.Second)
		for shard := range 8 {
			broker.Add(shard, eventsOfOrders(fmt.Sprint("order", shard, "-"), 120)...)
		}
		time.Sleep(178 * time.Second)
		wantEqual(r, 6, len(r.log.Errors()))
		wantFields(r, r.lastLine("Message waits"), map[string]string{"waiting": "800"})
		wantFields(r, r.lastLine("Shard is full"), map[string]string{"full_shards": "8"})
		for _, line := range r.log.Errors() {
			text := fmt.Sprint(line)
			wantText(r, text, `line\nbreak`)
			wantEqual(r, true, len(text) < 4000 && !strings.Contains(text, "\n"))
		}
	})
}

func TestFullShardIsLoggedWithItsLimitAndItsOldestEntity(t *testing.T) {
	t.Parallel()
	// Each case makes its events inside its bubble, and they follow one of the entity bad0.
	for name, test := range map[string]struct {
		events   func() []*message.Message
		prefetch int
		bad      message.NoPublishHandlerFunc
		limit    string
	}{
		"waiting":    {orders("bad-", 150), 0, failsWith(errShipping), "100 messages in flight"},
		"failing":    {orders("bad-", 500), 0, failsWith(errNotYet), "100 messages in flight"},
		"overtakers": {orders("good", prefetch.MaxAhead+10), 0, failsWith(errShipping), "50000 messages ahead of the oldest"},
		"prefetch":   {oneOrder("bad0", 19), 20, failsWith(errShipping), "the prefetch, with 20 messages"},
		"hanging":    {oneOrder("bad0", 19), 20, awaitsItsContext, "the prefetch, with 20 messages"},
	} {
		virtualFailures(t, name, func(r *failureRig) {
			broker := aheadtest.NewSingleShard()
			broker.Prefetch = test.prefetch
			r.startOn(broker, ifBad(test.bad), r.failureHandling(), r.concurrency(4))
			broker.Send(append(eventsOfOrders("bad", 1), test.events()...)...)
			time.Sleep(15 * time.Second)
			wantEqual(r, 0, len(r.logLines("Shard is full")))
			time.Sleep(16 * time.Second)
			line := r.lastLine("Shard is full")
			wantFields(r, line, map[string]string{"handler": "stock", "shard": "0", "limit": test.limit})
			if name != "failing" { // There the oldest messages are poisoned meanwhile.
				wantFields(r, line, map[string]string{"entity": "bad0"})
			}
			noError(r, broker.Close())
		})
	}
}

func orders(prefix string, n int) func() []*message.Message {
	return func() []*message.Message { return eventsOfOrders(prefix, n) }
}

func oneOrder(order string, n int) func() []*message.Message {
	return func() (events []*message.Message) {
		for i := range n {
			events = append(events, orderEvent{id: fmt.Sprint("good", i), order: order, version: "1"}.message())
		}
		return events
	}
}

func TestHealthyBacklogIsNoFullShard(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		events          func() []*message.Message
		places, waiting int
		takes           time.Duration
	}{
		"many slow entities":         {orders("good", 1000), 120, 0, 20 * time.Second},
		"one slow entity":            {oneOrder("busy", 200), 4, 0, 20 * time.Second},
		"beside waiting messages":    {orders("good", 1000), 4, 10, time.Second},
		"one entity beside two more": {oneOrder("busy", 200), 4, 2, time.Second},
	} {
		virtualFailures(t, name, func(r *failureRig) {
			broker := aheadtest.NewSingleShard()
			broker.Prefetch = 20
			r.startOn(broker, waitsFor(test.takes), r.failureHandling(), r.concurrency(test.places), before(ifBad(failsWith(errShipping))))
			broker.Send(append(eventsOfOrders("bad", test.waiting), test.events()...)...)
			time.Sleep(2 * time.Minute)
			wantEqual(r, 0, len(r.logLines("Shard is full")))
			noError(r, broker.Close())
		})
	}
}

func TestHighShareOfDuplicatesIsLoggedOnceAnHour(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "replays", func(r *failureRig) {
		log := &infoLog{Recorder: r.log, title: "Many events are dropped as duplicates"}
		r.start(effect, chain{r.failureHandling(), must(middleware.NewDeduplication(r.store, byID, middleware.Logger(log)))(r)})
		send := func(n int) int32 {
			r.shard.Send(eventsOfOrders("good", n)...)
			r.shard.AwaitAcks(r)
			return log.lines.Load()
		}
		send(10)
		wantEqual(r, 0, send(190))
		wantEqual(r, 1, send(190))
		wantEqual(r, 1, send(190))
		time.Sleep(61 * time.Minute)
		wantEqual(r, 2, send(100))
	})
}

func TestHighShareOfStaleEventsIsLoggedOnceAnHour(t *testing.T) {
	t.Parallel()
	for name, isDeduplicated := range map[string]bool{"with deduplication": true, "alone": false} {
		virtualFailures(t, name, func(r *failureRig) {
			log := &infoLog{Recorder: r.log, title: "Many events are dropped as stale"}
			all := chain{r.failureHandling()}
			if isDeduplicated {
				all = append(all, must(middleware.NewDeduplication(r.store, byID, middleware.Logger(log)))(r))
			}
			r.start(effect, all, chain{must(middleware.NewStaleRejection(r.store, byOrder, orderVersion, middleware.Logger(log)))(r)})
			sendVersions := func(first, n int) int32 {
				for i := range n {
					r.shard.Send(orderEvent{id: watermill.NewShortUUID(), order: "a", version: fmt.Sprint(first + i)}.message())
				}
				r.shard.AwaitAcks(r)
				return log.lines.Load()
			}
			sendVersions(1000, 90)
			wantEqual(r, 0, sendVersions(990, 10))
			wantEqual(r, 1, sendVersions(1, 200))
			time.Sleep(61 * time.Minute)
			wantEqual(r, 2, sendVersions(201, 100))
		})
	}
}

// infoLog also counts the info lines with a title.
type infoLog struct {
	*logs.Recorder
	title string
	lines atomic.Int32
}

func (l *infoLog) Info(title string, _ watermill.LogFields) {
	if strings.HasPrefix(title, l.title) {
		l.lines.Add(1)
	}
}

func TestRepeatsAfterARebalanceAreLoggedUnlessSomethingDropsThem(t *testing.T) {
	t.Parallel()
	filterAll := func(message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) { return nil, ifBad(failsWith(errShipping))(msg) }
	}
	nothing := func(*failureRig) chain { return nil }
	for name, test := range map[string]struct {
		later           func(r *failureRig) chain
		first           string
		hasOffsets      bool
		warnings, notes int
	}{
		"no deduplication":  {nothing, "bad", true, 1, 0},
		"nothing overtakes": {nothing, "early", true, 0, 0},
		"RabbitMQ":          {nothing, "bad", false, 0, 0},
		"deduplication":     {func(r *failureRig) chain { return chain{r.deduplication()} }, "bad", true, 0, 0},
		"stale rejection":   {func(r *failureRig) chain { return chain{r.staleRejection()} }, "bad", true, 0, 0},
		"all are filtered":  {func(r *failureRig) chain { return chain{filterAll, r.deduplication()} }, "bad", true, 0, 2},
		"excepted handler": {
			func(r *failureRig) chain { return chain{r.deduplication(middleware.ExceptHandlers("stock"))} }, "bad", true, 1, 0,
		},
	} {
		virtualFailures(t, name, func(r *failureRig) {
			broker, log := aheadtest.NewSingleShard(), &infoLog{Recorder: r.log, title: "Finished events will be redelivered"}
			broker.HasOffsets = test.hasOffsets
			partitioning := must(middleware.NewPartitioning(byOrder, middleware.Concurrency(4), middleware.Logger(log)))(r)
			r.startOn(broker, ifBad(failsWith(errShipping)), append(chain{r.failureHandling(), partitioning}, test.later(r)...)...)
			broker.Send(append(eventsOfOrders(test.first, 1), eventsOfOrders("good", 3)...)...)
			for range 2 {
				time.Sleep(time.Second)
				broker.Release(0)
			}
			time.Sleep(time.Second)
			wantEqual(r, test.warnings, r.countWarnings("NewDeduplication"))
			wantEqual(r, test.notes, int(log.lines.Load()))
		})
	}
}

func swallowErrors(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		outputs, _ := next(msg)
		return outputs, nil
	}
}

// entitiesLoggedAsSwallowed returns the entities of the messages whose error was logged as swallowed.
func (r *failureRig) entitiesLoggedAsSwallowed() (entities []string) {
	for _, entry := range r.log.Errors() {
		if strings.Contains(entry.Msg, "a middleware has swallowed") {
			entities = append(entities, fmt.Sprint(entry.Fields["entity"]))
		}
	}
	return entities
}

// The library cannot see that a middleware has moved the message, so its advice must be right in both cases.
func TestLogDoesNotAskToResendAMessageThatWentToARetryTopic(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "retry topic", func(r *failureRig) {
		r.start(failsWith(deduplicator.ErrUnavailable), chain{r.failureHandling(), swallowErrors, r.deduplication()})
		r.sendOrders("a", 1)
		r.shard.AwaitAcks(r)
		entries := r.log.Errors()
		assert.Contains(r, entries[len(entries)-1].Msg, "in a retry topic, nothing is lost. Otherwise")
	})
}

func TestEachMessageWhoseWaitIsSwallowedIsLogged(t *testing.T) {
	t.Parallel()
	for name, cause := range map[string]error{
		"database":       nil,
		"dependency":     deduplicator.ErrUnavailable,
		"missing parent": &pgconn.PgError{Code: "23503", Message: "insert or update on table violates foreign key constraint"},
	} {
		virtualFailures(t, name, func(r *failureRig) {
			r.start(failsWith(cause), chain{r.failureHandling(), r.concurrency(4), swallowErrors, r.deduplication()})
			r.down.Store(cause == nil)
			r.sendOrders("a", 3)
			r.shard.AwaitAcks(r)
			assert.ElementsMatch(r, []string{"a0", "a1", "a2"}, r.entitiesLoggedAsSwallowed())
		})
	}
}

func TestErrorThatAMiddlewareDealsWithIsNotLoggedAsSwallowed(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "the message's own error is ignored", func(r *failureRig) {
		r.start(alwaysFails, chain{r.failureHandling(), swallowErrors, r.deduplication()})
		r.sendAndSleep("1", time.Minute)
		assert.Len(r, r.logLines("Message failed"), 1)
		assert.Empty(r, r.entitiesLoggedAsSwallowed())
	})
	virtualFailures(t, "a leftover PoisonQueue", func(r *failureRig) {
		leftover := must(watermillmw.PoisonQueue(r.poisoned, "poison"))(r)
		r.start(failsWith(deduplicator.ErrUnavailable), chain{r.failureHandling(), r.partitioning(), leftover, r.deduplication()})
		r.sendAndSleep("1", time.Minute)
		r.wantEffectCount(0)
		r.wantDeadLetters("1")
		assert.Empty(r, r.entitiesLoggedAsSwallowed())
	})
	for name, protect := range protections {
		virtualFailures(t, "a leftover Retry before "+name, func(r *failureRig) {
			r.start(func(msg *message.Message) error {
				switch r.calls.Load() {
				case 1:
					return deduplicator.ErrUnavailable
				case 2:
					return context.Canceled
				}
				return effect(msg)
			}, chain{r.failureHandling(), watermillmw.Retry{MaxRetries: 3}.Middleware}, protect(r.plainRig))
			r.sendAndSleep("1", time.Minute)
			r.wantEffectCount(1)
			r.wantNoDeadLetters()
			assert.Empty(r, r.entitiesLoggedAsSwallowed())
		})
	}
}
