package prefetch_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5/pgconn"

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
	seeds := uint64(72)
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
	errAPI          = errors.New("the API has failed")
	errData         = json.Unmarshal(nil, new(string))
	errRest         = middleware.RestHandler(errData, time.Second)
	errLater        = middleware.RetryAfter(errAPI, time.Second)
	errWait         = deduplicator.ErrUnavailable
	errNack         = errors.New("the first middleware nacks")
	errParent error = &pgconn.PgError{Code: "23503"}
	problems        = []error{errAPI, errData, errRest, errLater, errNack, errWait, errParent}
)

// event is a message in a shard's log.
type event struct {
	id                              string
	partitionKey, recordKey, entity string // Each may be missing.
	takes                           time.Duration
	problems                        []error // of its next attempts
	lasting                         error   // of each later attempt

	meetsOnlyAPI bool // Each attempt fails with errAPI.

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
	isEarly            bool        // It arrived before the limit was known.
	isRunning          bool        // An attempt runs.
	pausesFor          error       // The last attempt's, until the next one begins.
	dueAt              time.Time   // when that pause has certainly passed
	attempts           []time.Time // when each began
	counted            int         // attempts that have counted
	waits, freeRetries int         // attempts that have not: after errWait, and after errParent
	isFreeRetry        bool        // The present pause is before one of the latter.
	probesUntil        time.Time   // Until then it must have a probe slot, or a permit.
	hasSlot            bool        // It must have a retry slot, or a permit.
	isSlowRetry        bool        // Its present attempt follows a slow one, and a pause without a place.
	isStoring          bool        // Its dead letter is due.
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
	subscriptions        prefetch.Subscriptions
	random               *rand.Rand
	asked, limit         int // the option Concurrency, and what MaxTransactions leaves of it
	maxAttempts          int
	hasDeadline          bool // from before the failure handling
	began                time.Time
	outage, poisonOutage time.Duration // how long errWait lasts, and how long the poison queue is down

	mu               sync.Mutex
	shards           []*shardLog
	byID             map[string]*event
	inRouter         map[*fetched]bool
	knownAt          time.Time // when the partitioning got its first message
	completed        int
	roundsEnded      int  // dead letters of messages that have only met errAPI
	owesFirstAttempt bool // The only place is a slow retry's, while a first attempt needs it.
}

const longestAttempt, firstBackoff = 1500 * time.Millisecond, time.Second

func pick[V any](random *rand.Rand, values ...V) V { return values[random.IntN(len(values))] }

func newWorld(t *testing.T, seed uint64) *world {
	random := rand.New(rand.NewPCG(seed, 0))
	w := &world{
		T: t, random: random, began: time.Now(), byID: map[string]*event{}, inRouter: map[*fetched]bool{},
		limit: pick(random, 1, 1, 2, 5, 16, 110), maxAttempts: pick(random, 1, 2, 2, 3, 6), hasDeadline: random.IntN(6) == 0,
		outage: pick(random, time.Minute, 5*time.Minute), poisonOutage: pick(random, 0, time.Minute),
	}
	keys, missing := pick(random, 4, 40, 100_000, 100_000), pick(random, 0, 0, 0.1, 0.5)
	flaky, bad := pick(random, 0, 0.02, 0.3, 0.7), pick(random, 0, 0.03, 0.3, 1, 1)
	lasting := pick(random, errAPI, errAPI, errWait, errWait, errData, errLater, errParent)
	slowest := pick(random, 200*time.Millisecond, longestAttempt)
	// Permits loosen the bounds on retries, so every other world is a total outage. Those go through all combinations.
	if n := seed / 2; seed%2 == 1 {
		keys, missing, flaky, bad, w.hasDeadline = 100_000, 0, 0, 1, false
		w.limit, w.maxAttempts = 1+int(n%3), 1+int(n/3%3)
		lasting, slowest = []error{errAPI, errWait}[n/9%2], []time.Duration{time.Millisecond, longestAttempt}[n/18%2]
	}
	w.asked = pick(random, w.limit, w.limit, 3*w.limit)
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
				takes: pick(random, 0, time.Millisecond, 7*time.Millisecond, slowest, slowest),
			}
			if random.Float64() < bad {
				r.lasting = lasting
			}
			for len(r.problems) < 2 && random.Float64() < flaky {
				r.problems = append(r.problems, pick(random, problems...))
			}
			r.meetsOnlyAPI = len(r.problems) == 0 && errors.Is(r.lasting, errAPI) && !errors.Is(r.lasting, errLater)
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
	retry := middleware.Retry(middleware.RetryPolicy{MaxAttempts: w.maxAttempts, ImmediateBackoff: firstBackoff})
	failures, err1 := middleware.NewFailureHandling(nil, w, nil, "poison", quiet, retry)
	partitioning, err2 := middleware.NewPartitioning(entityOf, quiet, middleware.Concurrency(w.asked), middleware.Lanes(1))
	if err := errors.Join(err1, err2); err != nil {
		w.Fatal(err)
	}
	router := message.NewDefaultRouter(watermill.NopLogger{})
	if w.hasDeadline {
		router.AddMiddleware(watermillmw.Timeout(1000 * time.Hour))
	}
	router.AddMiddleware(w.watch, failures, partitioning)
	router.AddConsumerHandler("stock", "orders", w, w.handle)
	stop := routers.Run(w, router)
	for step, isDone := 0, false; !isDone && !w.Failed(); step++ {
		time.Sleep(time.Duration(1+w.random.IntN(20*(step+1))) * time.Millisecond)
		synctest.Wait()
		if isDone = w.inspect(); step < 60 && w.random.IntN(12) == 0 {
			w.interrupt()
		}
		w.expect(step < 4000, "a message never ends")
	}
	w.subscriptions.Close() // First, because a closing Router makes new messages wait for a mutex, which stops the clock.
	time.Sleep(2 * longestAttempt)
	stop()
	w.expect(w.PlacesInUse() == 0, "a place has leaked")
	w.expect(w.SlotsInUse() == 0, "a retry slot has leaked")
	for _, r := range w.byID {
		w.expect(r.isCompleted || r.isPoisoned, "a message is lost")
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
			f.problems, w.owesFirstAttempt = f.problems[1:], false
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
	prefetch.PlaceOf(msg, true).Cap(w.limit) // as a transaction does
	w.expect(middleware.Attempt(msg.Context()) == f.counted+1, "the wrong attempts have counted")
	w.beginAttempt(f)
	w.mu.Unlock()
	time.Sleep(f.takes)
	w.mu.Lock()
	w.expect(!errors.Is(context.Cause(msg.Context()), prefetch.ErrTimeout), "a wait has counted towards the timeout")
	switch f.isRunning = false; {
	case len(f.problems) > 0:
		f.pausesFor, f.problems = f.problems[0], f.problems[1:]
	case f.lasting != nil && (!errors.Is(f.lasting, errWait) || time.Since(w.began) < w.outage):
		f.pausesFor = f.lasting
	default:
		f.isCompleted, f.hasSlot = true, false
		w.completed++
		return nil
	}
	f.isFreeRetry = f.failedWith(errParent) && !w.hasDeadline && f.freeRetries+1 < w.maxAttempts
	switch {
	case f.failedWith(errWait):
		if f.probesUntil.Equal(time.Now()) { // It spends its pause in the slot.
			f.probesUntil = time.Now().Add(50 * time.Millisecond << min(f.waits, 4))
		}
		f.waits++
		f.hasSlot, f.dueAt = false, time.Now().Add(3*time.Second)
	case f.isFreeRetry:
		f.freeRetries++
		f.hasSlot, f.dueAt = false, time.Now().Add(backoffAfter(f.freeRetries)*3/2)
	default:
		f.counted++
		f.isStoring, f.dueAt = f.counted == w.maxAttempts, time.Now().Add(backoffAfter(f.counted)*3/2)
	}
	return f.pausesFor
}

func (w *world) beginAttempt(f *fetched) {
	if f.failedWith(errWait) && w.needsSlot(f) && w.permits() == 0 && len(f.attempts) > 1 {
		isPassedOver := func(other *fetched) bool {
			return other.failedWith(errWait) && other.takes <= f.takes && other.dueAt.Before(f.attempts[len(f.attempts)-2])
		}
		w.expect(w.count(isPassedOver) == 0, "waiting messages do not take turns")
	}
	if w.needsSlot(f) && f.failedWith(errWait) {
		f.probesUntil = time.Now().Add(f.takes)
	} else if w.needsSlot(f) {
		f.hasSlot = true
	}
	f.isSlowRetry = f.isSlow() && f.pausesFor != nil && !w.hasDeadline && !f.failedWith(errRest, errLater)
	w.expect(!f.isSlowRetry || !w.owesFirstAttempt, "slow retries do not alternate with first attempts")
	f.isRunning, f.pausesFor, f.attempts, w.owesFirstAttempt = true, nil, append(f.attempts, time.Now()), false
	w.expect(f.isEarly || w.count(func(f *fetched) bool { return f.isRunning }) <= w.limit, "too many attempts run")
	w.expect(w.slowRetries() <= (w.limit+1)/2, "slow retries take more than half of the places")
}

// backoffAfter returns the mean. The jitter is up to half of it.
func backoffAfter(failures int) time.Duration {
	return min(firstBackoff*time.Duration(math.Pow(3, float64(failures-1))), 10*time.Second)
}

func (f *fetched) isSlow() bool { return f.takes > time.Second }

func (f *fetched) failedWith(errs ...error) bool { return slices.Contains(errs, f.pausesFor) }

// needsSlot reports whether a pausing message needs a retry slot or a permit to go on.
func (w *world) needsSlot(f *fetched) bool {
	return f.failedWith(errAPI, errNack, errWait, errParent) && !f.isFreeRetry && !f.isStoring && !w.hasDeadline
}

// throttles reports whether a pausing message keeps its place unless it has a permit. A dead letter holds no place.
func (w *world) throttles(f *fetched) bool {
	return !f.isStoring && (f.failedWith(errLater) || w.hasDeadline && f.failedWith(errAPI, errNack, errWait, errParent))
}

// permits is how many have been earned at most.
func (w *world) permits() int { return w.completed / 10 }

func (w *world) slowRetries() int {
	return w.count(func(f *fetched) bool { return f.isRunning && f.isSlowRetry })
}

func (w *world) count(matches func(*fetched) bool) (n int) {
	for f := range w.inRouter {
		if matches(f) {
			n++
		}
	}
	return n
}

// inspect checks the rules that hold whenever all goroutines wait.
func (w *world) inspect() (isDone bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	havePlace := w.count(func(f *fetched) bool { return f.isRunning || f.failedWith(errRest) && !f.isStoring })
	throttling, early := w.count(w.throttles), w.count(func(f *fetched) bool { return f.isEarly })
	if w.asked == w.limit {
		early = min(early, len(w.shards))
	}
	w.expect(havePlace+max(0, throttling-w.permits()) <= max(w.limit, early), "a message that must throttle frees its place")
	w.expect(w.count(func(f *fetched) bool { return f.hasSlot }) <= w.limit+w.permits(), "a message is retried without a slot")
	queued := w.Load().QueuedRetries
	w.expect(queued <= w.count(func(f *fetched) bool { return w.needsSlot(f) && !f.hasSlot }), "a message queues that needs no slot")
	w.inspectProbes(queued)
	w.expect(w.SlotsInUse() <= len(w.inRouter), "a retry slot has leaked")

	needsFirstAttempt := w.inspectShards()
	if hasFreePlace := !w.knownAt.IsZero() && havePlace+throttling < w.limit; hasFreePlace {
		w.expect(!needsFirstAttempt, "a message waits for another entity")
		isOverdue := func(f *fetched) bool {
			return f.pausesFor != nil && !f.isStoring && !f.isSlow() && time.Now().After(f.dueAt)
		}
		w.expect(w.count(isOverdue) <= queued, "a backoff has not passed in the queue")
	}
	w.owesFirstAttempt = w.limit == 1 && w.slowRetries() == 1 && needsFirstAttempt
	return !slices.ContainsFunc(w.shards, func(log *shardLog) bool { return log.committed < len(log.events) })
}

// inspectProbes checks that messages that wait have as many slots of their own as there are places.
func (w *world) inspectProbes(queued int) {
	probes := func(f *fetched) bool { return time.Now().Before(f.probesUntil) }
	w.expect(w.count(probes) <= w.limit+w.permits(), "a waiting message is retried without a slot")
	waiting := w.count(func(f *fetched) bool { return f.failedWith(errWait) || probes(f) })
	failing := w.count(func(f *fetched) bool { return w.needsSlot(f) && !f.hasSlot && !f.failedWith(errWait) })
	w.expect(queued <= failing+max(0, waiting-w.limit), "a waiting message queues behind failing ones")
}

// inspectShards reports whether some message lacks only a place for its first attempt.
func (w *world) inspectShards() (needsPlace bool) {
	window := max(prefetch.Window, w.asked)
	for _, log := range w.shards {
		inFlight := len(slices.DeleteFunc(slices.Clone(log.assigned), func(f *fetched) bool { return !f.isStarted || f.isAcked }))
		w.expect(inFlight <= window, "a shard has too many messages in flight")
		if !needsPlace && inFlight < window && time.Now().After(log.quietSince) {
			needsPlace = slices.ContainsFunc(log.assigned, func(f *fetched) bool { return !f.isStarted && f.mayStart() })
		}
	}
	return needsPlace || w.count(func(f *fetched) bool { return len(f.attempts) == 0 }) > 0
}

// interrupt takes a shard away.
func (w *world) interrupt() {
	w.mu.Lock()
	log := pick(w.random, w.shards...)
	assigned := log.assigned
	pick(w.random, log.release, log.lose)()
	log.quietSince, w.owesFirstAttempt = time.Now().Add(longestAttempt), false
	w.mu.Unlock()
	synctest.Wait()
	w.mu.Lock()
	defer w.mu.Unlock()
	stillWaits := func(f *fetched) bool { return w.inRouter[f] && !f.isRunning }
	w.expect(!slices.ContainsFunc(assigned, stillWaits), "a message still queues or pauses without its shard")
}

func (w *world) Publish(_ string, letters ...*message.Message) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	poisoned := w.byID[letters[0].UUID]
	w.expect(w.count(func(f *fetched) bool { return f.event == poisoned && f.isStoring }) == 1, "a message is poisoned early")
	if time.Since(w.began) < w.poisonOutage {
		return errors.New("the poison queue is down")
	}
	poisoned.isPoisoned = true
	var shortestRound time.Duration
	for failures := 1; failures < w.maxAttempts; failures++ {
		shortestRound += backoffAfter(failures) / 2
	}
	if poisoned.meetsOnlyAPI && !w.hasDeadline && shortestRound > 0 {
		w.roundsEnded++
		// The first round may have ended during the outage, and the last one's backoff may have passed in the queue.
		rounds := 2 + int((time.Since(w.began)-w.poisonOutage)/shortestRound)
		w.expect(w.roundsEnded <= rounds*w.limit+w.permits(), "a slot poisons more than one message a round")
	}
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
