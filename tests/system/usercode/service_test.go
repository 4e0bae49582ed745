package usercode_test

import (
	"context"
	"database/sql"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

const (
	// attemptTimeout is short only in cells in which something hangs, so that a busy machine times no other cell out.
	attemptTimeout, shortAttemptTimeout = 30 * time.Second, 3 * time.Second

	// patience allows for several attempts of each bad event that are abandoned one after the other.
	patience = 3 * time.Minute
)

// service is the handler "stock" on PostgreSQL and a broker in memory. For each event it inserts a row, and returns an
// output. It is healthy until a row's install changes the fields of [wiring].
type service struct {
	*testing.T
	cell
	wiring
	allowance

	database    *testdb.Database
	pool, admin *sql.DB // The test's own queries use admin.
	store       *deduplicator.Store
	outbox      *deduplicator.Outbox
	log         *logs.Recorder
	stop        func()

	outputs, deadLetters recorder
	requeued             int // the number of dead letters that were sent again

	repaired chan struct{}
	repair   func()

	mu           sync.Mutex // guards what follows
	struck       []string
	arrivals     []*message.Message
	hangsInShard map[string]int // For each event, how often it has hung before the plugin held it.
}

// wiring is what the service passes to the library.
type wiring struct {
	key, laneEntity, versionedEntity func(*message.Message) (string, error)
	version                          ordering.VersionFunc

	outboxOptions []deduplicator.OutboxOption
	options       []middleware.PluginOption  // of the deduplication or the plugin
	failures      []middleware.FailureOption // of the failure handling
	between       []message.HandlerMiddleware
	decorators    []message.SubscriberDecorator

	subscriber                       message.Subscriber
	produce                          func(...*message.Message)
	outputPublisher, poisonPublisher message.Publisher

	timeout    time.Duration
	work       message.NoPublishHandlerFunc // The handler calls it after its insert.
	consumer   message.NoPublishHandlerFunc // If it is set, it replaces the handler.
	usesOutbox bool                         // The handler publishes its output, instead of returning it.
}

// allowance has a cell's exceptions to the promises. Each has an entry in
// docs/reference/guarantees.md#when-one-event-stops-others.
type allowance struct {
	// badEventsWait means that they are neither done nor set aside until the repair: "The poison queue's publisher refuses".
	badEventsWait bool

	// outputsWait means that other entities' outputs may stay stored until the repair: "A publisher hangs on an output".
	outputsWait bool

	// connectionsLost is how many connections each bad event keeps after the repair: "Panics in Scan or Value".
	connectionsLost int

	// extraTimeouts is for how many more timeouts a bad event may stop its shard under the plugin: "a message is slow".
	extraTimeouts int
}

func startService(t *testing.T, c cell) *service {
	s := &service{
		T: t, cell: c, database: testdb.Create(t, testdb.PGX), log: logs.NewRecorder(),
		repaired: make(chan struct{}), hangsInShard: map[string]int{},
	}
	s.repair = sync.OnceFunc(func() { close(s.repaired) })
	s.admin, s.pool = s.database.Open(t), pgxstore.OpenDB(*testdb.Must(pgx.ParseConfig(s.database.DSN))(t))
	s.pool.SetMaxOpenConns(12)
	t.Cleanup(func() { testdb.NoError(t, s.pool.Close()) })
	testdb.Exec(t, s.admin, "CREATE TABLE effects (event text)")

	inMemory := aheadtest.NewSingleShard()
	s.wiring = wiring{
		subscriber: inMemory, produce: inMemory.Send,
		key: eventID, laneEntity: orderID, versionedEntity: orderID, version: versionOf,
		outputPublisher: &s.outputs, poisonPublisher: &s.deadLetters,
		timeout: attemptTimeout, work: func(*message.Message) error { return nil },
	}
	if c.fault == hangs {
		s.timeout = shortAttemptTimeout
	}
	c.install(s)
	if c.setUp == plugin {
		inMemory.Timeout = s.timeout // The plugin's set-up has no Timeout middleware, and relies on the HandlerTimeout.
	}
	s.stop = routers.Run(t, s.newRouter())
	t.Cleanup(s.repair) // This runs first, so that nothing hangs when the router closes.
	return s
}

func (s *service) openStore(opts ...deduplicator.Option) *deduplicator.Store {
	s.store = testdb.Must(deduplicator.Open(s.Context(), s.pool, opts...))(s)
	return s.store
}

func (s *service) newRouter() *message.Router {
	must := func(m message.HandlerMiddleware, err error) message.HandlerMiddleware { return testdb.Must(m, err)(s) }
	router, logger := message.NewDefaultRouter(s.log), middleware.Logger(s.log)
	if s.store == nil {
		s.openStore()
	}
	s.outbox = deduplicator.NewOutbox(s.store, s.outputPublisher, s.outboxOptions...)
	router.AddPlugin(s.outbox.Plugin)
	router.AddSubscriberDecorators(append(s.decorators, message.MessageTransformSubscriberDecorator(s.noteArrival))...)
	if s.setUp == plugin {
		router.AddPlugin(middleware.Deduplicate(s.store, s.key, append(s.options, logger, middleware.Groups(50),
			middleware.RejectStale(s.versionedEntity, s.version),
			middleware.Retry(middleware.RetryPolicy{MaxBackoff: time.Second}))...))
		router.AddMiddleware(s.between...)
	} else {
		retry := middleware.Retry(middleware.RetryPolicy{ImmediateBackoff: time.Millisecond})
		if s.fault == hangs {
			// Fewer attempts save time.
			retry = middleware.Retry(middleware.RetryPolicy{MaxAttempts: 3})
		}
		router.AddMiddleware(
			must(middleware.NewFailureHandling(s.store, s.poisonPublisher, nil, "poison", append(s.failures, logger, retry)...)),
			watermillmw.Timeout(s.timeout),
			must(middleware.NewPartitioning(s.laneEntity, logger, middleware.Concurrency(len(badEvents)))),
		)
		router.AddMiddleware(s.between...)
		options := []middleware.DeduplicationOption{logger, middleware.Outbox(s.outbox)}
		for _, option := range s.options { // A row that runs in this set-up adds no option that only the plugin takes.
			options = append(options, option.(middleware.DeduplicationOption))
		}
		router.AddMiddleware(
			must(middleware.NewDeduplication(s.store, s.key, options...)),
			must(middleware.NewStaleRejection(s.store, s.versionedEntity, s.version, logger)),
		)
	}
	if s.consumer != nil {
		router.AddConsumerHandler("stock", "orders", s.subscriber, s.consumer)
	} else {
		router.AddHandler("stock", "orders", s.subscriber, "reserved", s.outputPublisher, s.handle)
	}
	return router
}

func (s *service) handle(msg *message.Message) ([]*message.Message, error) {
	ctx := msg.Context()
	if err := insertEffect(ctx, msg); err != nil {
		return nil, err
	}
	if err := s.work(msg); err != nil {
		return nil, err
	}
	if s.usesOutbox {
		return nil, s.outbox.Publisher().Publish("reserved", outputOf(ctx, msg))
	}
	return []*message.Message{outputOf(ctx, msg)}, nil
}

func insertEffect(ctx context.Context, msg *message.Message) error {
	_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO effects VALUES ($1)", eventOf(msg))
	return err
}

// newEvent returns a message whose payload is the event's name, which is also its id.
func newEvent(name string) *message.Message {
	msg := message.NewMessage(name, []byte(name))
	msg.Metadata.Set(ordering.PartitionKeyMetadata, entityOf(name))
	return msg
}

type eventKey struct{}

func outputOf(ctx context.Context, msg *message.Message) *message.Message {
	return message.NewMessageWithContext(context.WithValue(ctx, eventKey{}, eventOf(msg)), "output "+msg.UUID, msg.Payload)
}

// eventOf returns the name of the event that msg is, or of which it is the output or the dead letter.
func eventOf(msg *message.Message) string { return string(msg.Payload) }

func entityOf(event string) string {
	entity, _, _ := strings.Cut(event, ".")
	return entity
}

func eventID(msg *message.Message) (string, error) { return eventOf(msg), nil }
func orderID(msg *message.Message) (string, error) { return entityOf(eventOf(msg)), nil }

func versionText(msg *message.Message) (string, error) {
	_, version, _ := strings.Cut(eventOf(msg), ".")
	return version, nil
}

func versionOf(msg *message.Message) (int64, error) {
	text, _ := versionText(msg)
	return strconv.ParseInt(text, 10, 64)
}

// strike causes the cell's fault if the event is bad, until the repair.
func (s *service) strike(event string) error {
	if !isBad(event) || s.isRepaired() {
		return nil
	}
	stopsShard := s.fault == hangs && s.setUp == plugin && !slices.Contains(slices.Concat(s.effects(), s.setAside()), event)
	s.mu.Lock()
	s.struck = append(s.struck, event)
	if stopsShard {
		s.hangsInShard[event]++
	}
	s.mu.Unlock()
	switch s.fault {
	case panics:
		panic(errBadEvent)
	case failsWithNil:
		return (*apiError)(nil)
	case hangs:
		<-s.repaired
	}
	return errBadEvent
}

func (s *service) isRepaired() bool { return async.IsClosed(s.repaired) }

func (s *service) hasStruckAll() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	// A call that hangs may keep the second bad output from its publisher.
	return isSubset(badEvents, s.struck) || s.outputsWait && len(s.struck) > 0
}

func (s *service) noteArrival(msg *message.Message) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.arrivals = append(s.arrivals, msg)
}

// settled returns the events of the deliveries whose channel is closed, which is that of the ack or of the nack.
func (s *service) settled(channel func(*message.Message) <-chan struct{}) (events []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, msg := range s.arrivals {
		if async.IsClosed(channel(msg)) {
			events = append(events, msg.UUID)
		}
	}
	return events
}

func (s *service) send(events ...string) {
	var messages []*message.Message
	for _, event := range events {
		messages = append(messages, newEvent(event))
	}
	s.produce(messages...)
}

// requeue does what an operator would after the repair: it sends new dead letters again, and retries held messages.
func (s *service) requeue() {
	letters := s.deadLetters.events()
	s.send(letters[s.requeued:]...)
	s.requeued = len(letters)
	testdb.Exec(s, s.admin, "UPDATE held_messages SET due_at = now() WHERE due_at IS NULL")
}

// effects returns an event's name for each of its effects, sorted.
func (s *service) effects() []string { return s.query("SELECT event FROM effects") }

// setAside returns the events that were ever poisoned, or are held now.
func (s *service) setAside() []string {
	return append(s.query("SELECT convert_from(payload, 'UTF8') FROM held_messages"), s.deadLetters.events()...)
}

// query returns a sorted column. Any goroutine may call it.
func (s *service) query(query string) []string {
	var joined sql.NullString
	if err := s.admin.QueryRow("SELECT string_agg(v, ' ') FROM (" + query + ") AS t (v)").Scan(&joined); err != nil {
		s.Error(err)
	}
	return slices.Sorted(strings.FieldsSeq(joined.String))
}

// await polls a condition. If it stays false, the test ends with the service's state and its first errors.
func (s *service) await(what string, condition func() bool) {
	s.Helper()
	for deadline := time.Now().Add(patience); !condition(); time.Sleep(100 * time.Millisecond) {
		if time.Now().Before(deadline) {
			continue
		}
		logged := s.log.Errors()
		for _, entry := range logged[:min(len(logged), 12)] {
			s.Logf("%.60s: %.300v", entry.Msg, entry.Err)
		}
		s.Fatalf("timed out waiting for %s\neffects: %v\nset aside: %v\noutputs: %v\nconnections in use: %d",
			what, s.effects(), s.setAside(), s.outputs.events(), s.pool.Stats().InUse)
	}
}

// recorder is a publisher that keeps the names of its messages' events.
type recorder struct {
	mu    sync.Mutex
	names []string
}

func (r *recorder) Publish(_ string, messages ...*message.Message) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, msg := range messages {
		r.names = append(r.names, eventOf(msg))
	}
	return nil
}

func (*recorder) Close() error { return nil }

func (r *recorder) events() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.names)
}
