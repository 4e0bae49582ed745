package prefetch_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// The queues run under a Router with the real middlewares. A subtest's name is its seed, and its bubble fails it if a
// goroutine is left.
func TestConcurrencyKeepsItsRulesUnderRandomFaults(t *testing.T) {
	t.Parallel()
	seeds := uint64(30)
	if need.Long() {
		seeds = 1000
	}
	for seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { newWorld(t, seed).run() })
		})
	}
}

// What an attempt can meet.
var (
	errAPI         = errors.New("the API has failed")
	errData  error = &json.SyntaxError{}
	errRest        = middleware.RestHandler(errData, time.Second)
	errNack        = errors.New("the first middleware nacks")
	problems       = []error{errAPI, errData, errRest, errNack, deduplicator.ErrUnavailable}
)

// event is a message in a shard's log.
type event struct {
	id                              string
	partitionKey, recordKey, entity string // Each may be missing.
	takes                           time.Duration
	problems                        []error // of its next attempts
	isBad                           bool    // Its data fails each later attempt.

	isCompleted, isPoisoned bool
}

// shardLog is read as a Kafka partition is: each assignment begins at the committed offset.
type shardLog struct {
	events    []*event
	committed int

	assigned      []*fetched
	release, lose func()
	quietSince    time.Time // when the handlers of the last assignment will have returned
}

// fetched is an event in one assignment.
type fetched struct {
	*event
	keys    []string
	earlier []*fetched

	isStarted, isAcked bool
	isEarly            bool  // It arrived before the limit was known.
	isRunning          bool  // An attempt runs.
	pausesFor          error // The failure after which it pauses, or nil.
}

func (f *fetched) mayStart() bool {
	return !slices.ContainsFunc(f.earlier, func(e *fetched) bool {
		isShared := func(key string) bool { return slices.Contains(f.keys, key) }
		return !e.isAcked && (len(e.keys) == 0 || len(f.keys) == 0 || slices.ContainsFunc(e.keys, isShared))
	})
}

type fetchedKey struct{}

func fetchedOf(msg *message.Message) *fetched { return msg.Context().Value(fetchedKey{}).(*fetched) }

// world is the subscriber, the poison queue's publisher and the handler, and checks what they see.
type world struct {
	*testing.T
	prefetch.Subscription
	subscriptions prefetch.Subscriptions
	random        *rand.Rand
	limit         int

	mu        sync.Mutex
	shards    []*shardLog
	byID      map[string]*event
	inRouter  map[*fetched]bool
	knownAt   time.Time // when the partitioning got its first message
	completed int
}

const longestAttempt = 200 * time.Millisecond

func pick[V any](random *rand.Rand, values ...V) V { return values[random.IntN(len(values))] }

func newWorld(t *testing.T, seed uint64) *world {
	random := rand.New(rand.NewPCG(seed, 0))
	w := &world{T: t, random: random, limit: pick(random, 1, 2, 5, 16, 110), byID: map[string]*event{}, inRouter: map[*fetched]bool{}}
	keys, missing := pick(random, 4, 40, 100_000), pick(random, 0, 0.1, 0.5)
	flaky, bad := pick(random, 0.02, 0.3, 0.7), pick(random, 0, 0.03, 0.03, 0.9)
	for shard := range 1 + random.IntN(4) {
		key := func() string {
			if random.Float64() < missing {
				return ""
			}
			return fmt.Sprint(shard, "-", random.IntN(keys))
		}
		log := &shardLog{}
		for offset := range pick(random, 5, 30, 140) {
			r := &event{
				id: fmt.Sprint(shard, "@", offset), partitionKey: key(), recordKey: key(), entity: key(),
				takes: pick(random, 0, time.Millisecond, 7*time.Millisecond, longestAttempt), isBad: random.Float64() < bad,
			}
			for len(r.problems) < 2 && random.Float64() < flaky {
				r.problems = append(r.problems, pick(random, problems...))
			}
			log.events, w.byID[r.id] = append(log.events, r), r
		}
		w.shards = append(w.shards, log)
	}
	return w
}

func (w *world) expect(holds bool, rule string) {
	if !holds && !w.Failed() {
		w.Errorf("with %d places: %s", w.limit, rule)
	}
}

func (w *world) run() {
	quiet := middleware.Logger(watermill.NopLogger{})
	retry := middleware.Retry(middleware.RetryPolicy{MaxAttempts: 3, ImmediateBackoff: time.Second})
	failures, err1 := middleware.NewFailureHandling(nil, w, nil, "poison", quiet, retry)
	partitioning, err2 := middleware.NewPartitioning(entityOf, quiet, middleware.Concurrency(w.limit), middleware.Lanes(1))
	if err := errors.Join(err1, err2); err != nil {
		w.Fatal(err)
	}
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddMiddleware(w.watch, failures, partitioning)
	router.AddConsumerHandler("stock", "orders", w, w.handle)
	stop := routers.Run(w, router)
	for step, isDone := 0, false; !isDone && !w.Failed(); step++ {
		time.Sleep(time.Duration(1+w.random.IntN(20*(step+1))) * time.Millisecond)
		synctest.Wait()
		isDone = w.inspect(step < 60 && w.random.IntN(12) == 0)
		w.expect(step < 2000, "a message never ends")
	}
	w.subscriptions.Close() // First, because a closing Router makes new messages wait for a mutex, which stops the clock.
	time.Sleep(time.Second)
	stop()
	w.expect(w.PlacesInUse() == 0, "a place has leaked")
	for _, r := range w.byID {
		w.expect(r.isCompleted != r.isBad && r.isPoisoned == r.isBad, "a message has the wrong end")
	}
}

// entityOf can read an event without an entity only within the Router, as if a middleware had to decode it.
func entityOf(msg *message.Message) (string, error) {
	switch f := fetchedOf(msg); {
	case f.entity != "":
		return f.entity, nil
	case message.HandlerNameFromCtx(msg.Context()) != "":
		return f.id, nil
	case f.takes == 0:
		panic("unreadable")
	}
	return "", ordering.ErrNoEntity
}

// watch is the first middleware.
func (w *world) watch(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		w.mu.Lock()
		defer w.mu.Unlock()
		f := fetchedOf(msg)
		w.expect(f.mayStart(), "an entity overtakes itself")
		for other := range w.inRouter {
			w.expect(other.event != f.event, "a message runs beside itself")
		}
		f.isStarted, f.isEarly = true, w.knownAt.IsZero() || w.knownAt.Equal(time.Now())
		if len(f.problems) > 0 && errors.Is(f.problems[0], errNack) {
			f.problems = f.problems[1:]
			return nil, errNack
		}
		w.inRouter[f] = true
		w.mu.Unlock()
		_, err := next(msg)
		w.mu.Lock()
		delete(w.inRouter, f)
		f.isAcked, f.pausesFor = err == nil, nil
		return nil, err
	}
}

// handle ignores its context.
func (w *world) handle(msg *message.Message) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.knownAt.IsZero() {
		w.knownAt = time.Now()
	}
	f := fetchedOf(msg)
	f.isRunning, f.pausesFor = true, nil
	w.expect(f.isEarly || w.count(func(f *fetched) bool { return f.isRunning }) <= w.limit, "too many attempts run")
	w.mu.Unlock()
	time.Sleep(f.takes)
	w.mu.Lock()
	w.expect(!errors.Is(context.Cause(msg.Context()), prefetch.ErrTimeout), "a wait has counted towards the timeout")
	switch f.isRunning = false; {
	case len(f.problems) > 0:
		f.pausesFor, f.problems = f.problems[0], f.problems[1:]
	case f.isBad:
		f.pausesFor = errData
	default:
		f.isCompleted = true
		w.completed++
	}
	return f.pausesFor
}

func (w *world) count(matches func(*fetched) bool) (n int) {
	for f := range w.inRouter {
		if matches(f) {
			n++
		}
	}
	return n
}

// inspect checks the rules that hold whenever all goroutines wait. It can then take a shard away.
func (w *world) inspect(interrupts bool) (isDone bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	havePlace := w.count(func(f *fetched) bool { return f.isRunning || errors.Is(f.pausesFor, errRest) })
	needPermit := w.count(func(f *fetched) bool { return f.pausesFor != nil && !errors.Is(f.pausesFor, errData) })
	early := min(len(w.shards), w.count(func(f *fetched) bool { return f.isEarly }))
	w.expect(havePlace+max(0, needPermit-w.completed/10) <= max(w.limit, early), "a message steps aside without a permit")

	hasFreePlace, window := !w.knownAt.IsZero() && havePlace+needPermit < w.limit, max(prefetch.Window, w.limit)
	for _, log := range w.shards {
		inFlight := len(slices.DeleteFunc(slices.Clone(log.assigned), func(f *fetched) bool { return !f.isStarted || f.isAcked }))
		w.expect(inFlight <= window, "a shard has too many messages in flight")
		if hasFreePlace && inFlight < window && time.Now().After(log.quietSince) {
			isDelayed := func(f *fetched) bool { return !f.isStarted && f.mayStart() }
			w.expect(!slices.ContainsFunc(log.assigned, isDelayed), "a message waits for another entity")
		}
	}
	if log := pick(w.random, w.shards...); interrupts {
		pick(w.random, log.release, log.lose)()
		log.quietSince = time.Now().Add(longestAttempt)
	}
	return !slices.ContainsFunc(w.shards, func(log *shardLog) bool { return log.committed < len(log.events) })
}

func (w *world) Publish(_ string, letters ...*message.Message) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.byID[letters[0].UUID].isPoisoned = true
	return nil
}

func (w *world) Close() error { return nil }

// Subscribe allows an attempt little more time than it needs.
func (w *world) Subscribe(ctx context.Context, topic string) (_ <-chan *message.Message, err error) {
	ctx, w.Subscription, err = w.subscriptions.Begin(ctx, topic, longestAttempt+time.Millisecond)
	w.Patience, w.Logger = longestAttempt/2, watermill.NopLogger{}
	var readers sync.WaitGroup
	for shard := range w.shards {
		readers.Go(func() {
			for ctx.Err() == nil {
				w.assign(ctx, shard)
			}
		})
	}
	go func() { readers.Wait(); w.Subscription.Close() }()
	return w.Messages, err
}

// assign reads a shard until it is released or lost.
func (w *world) assign(ctx context.Context, shard int) {
	log := w.shards[shard]
	queue := prefetch.NewQueue(w.Subscription, func(f *fetched) *message.Message {
		msg := message.NewMessage(f.id, nil)
		msg.Metadata[ordering.PartitionKeyMetadata] = f.partitionKey
		return msg
	}, func(f *fetched) {
		w.mu.Lock()
		defer w.mu.Unlock()
		offset := slices.Index(log.events, f.event)
		w.expect(f.isAcked && offset == log.committed, "an offset passes an unfinished message")
		log.committed = offset + 1
	})
	queue.Number, queue.Finished = shard, func(f *fetched) *fetched { return f }
	queue.Context = func(ctx context.Context, f *fetched) context.Context {
		return context.WithValue(prefetch.Position{RecordKey: []byte(f.recordKey)}.Context(ctx), fetchedKey{}, f)
	}
	alive, lose := context.WithCancel(context.WithoutCancel(ctx))
	defer lose()
	released, release := context.WithCancel(ctx)
	defer release()

	w.mu.Lock()
	log.assigned, log.release, log.lose = nil, release, lose
	for _, r := range log.events[log.committed:] {
		keys := slices.DeleteFunc([]string{r.partitionKey, r.recordKey, r.entity}, func(key string) bool { return key == "" })
		log.assigned = append(log.assigned, &fetched{event: r, keys: keys, earlier: log.assigned})
	}
	queue.Add(log.assigned...)
	w.mu.Unlock()
	queue.Run(alive, released.Done())
}
