package outbox_test

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

var errRefused = errors.New("refused")

func TestRefusingTopicIsProbedAndDelaysOnlyItself(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		const backlog = 2500
		var recovered atomic.Bool
		var refusals atomic.Int32
		b := &broker{do: func(topic string, _ *message.Message) error {
			if topic == "broken" && !recovered.Load() {
				refusals.Add(1)
				return errRefused
			}
			return nil
		}}
		logger := logs.NewRecorder()
		outbox := deduplicator.NewOutbox(openStore(t, db), b, deduplicator.OutboxLogger(logger))
		storeDueOutputs(t, db, "outbox", "broken", "CONCAT('e', i)", backlog)
		publish(t, db, outbox, "orders", newMessage("healthy", "z"))
		startRelay(t, outbox)
		b.await(t, 1)
		await(t, db, 1, "SELECT CASE WHEN SUM(attempts) > 23 THEN 1 ELSE 0 END FROM output_messages") // A probe has run.
		lines := len(logger.Errors())
		if refusals.Load() > 150 || lines > 20 {
			t.Errorf("%d publishes were refused and %d lines logged", refusals.Load(), lines)
		}

		recovered.Store(true)
		await(t, db, 0, "SELECT COUNT(*) FROM output_messages")
		if got := len(b.publishedUUIDs()); got != backlog+1 {
			t.Errorf("%d outputs were published, want %d", got, backlog+1)
		}
	})
}

// carelessBroker accepts any part of a batch, and checks the order of each entity. UUIDs count up within an entity.
type carelessBroker struct {
	t *testing.T

	mu      sync.Mutex
	refuse  map[string]int // How often to refuse a message, by entity and UUID.
	next    map[string]int
	largest int
}

func (b *carelessBroker) Publish(_ string, messages ...*message.Message) (err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.largest = max(b.largest, len(messages))
	for _, msg := range slices.Backward(messages) {
		entity, position := msg.Metadata[ordering.PartitionKeyMetadata], must(strconv.Atoi(msg.UUID))(b.t)
		if b.refuse[entity+"/"+msg.UUID] > 0 {
			b.refuse[entity+"/"+msg.UUID]--
			err = errRefused
			continue
		}
		if position > b.next[entity] || position < b.next[entity]-1 {
			b.t.Errorf("entity %s: got output %d, want %d", entity, position, b.next[entity])
		}
		b.next[entity] = position + 1
	}
	return err
}

func (*carelessBroker) Close() error { return nil }

func TestBatchesKeepTheOrderOfEachEntityAcrossTopics(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		const entities, each = 80, 8
		b := &carelessBroker{t: t, next: map[string]int{}, refuse: map[string]int{"7/2": 2, "60/1": 2, "31/5": 1, "44/6": 2}}
		outbox := deduplicator.NewOutbox(openStore(t, db), b, deduplicator.OutboxLogger(watermill.NopLogger{}))
		for position := range each {
			var messages []*message.Message
			for entity := range entities {
				messages = append(messages, newMessage(strconv.Itoa(position), strconv.Itoa(entity)))
			}
			publish(t, db, outbox, fmt.Sprint("topic ", position/4), messages...)
		}
		startRelay(t, outbox)
		await(t, db, 0, "SELECT COUNT(*) FROM output_messages")
		b.mu.Lock()
		defer b.mu.Unlock()
		for entity := range entities {
			if got := b.next[strconv.Itoa(entity)]; got != each {
				t.Errorf("entity %d: %d outputs were published, want %d", entity, got, each)
			}
		}
		for output, left := range b.refuse {
			require.Zero(t, left, "output %s was refused less often than planned", output)
		}
		if b.largest < 2 {
			t.Error("no call had more than one message")
		}
	})
}

func TestOutputsWithoutAnEntityKeepTheirOrder(t *testing.T) {
	t.Parallel()
	const backlog = 2500
	db, b := testdb.Open(t, testdb.PGX), &broker{}
	outbox := deduplicator.NewOutbox(openStore(t, db), b)
	storeDueOutputs(t, db, "outbox", "orders", "''", backlog)
	startRelay(t, outbox)
	numerically := func(a, b string) int { return cmp.Or(len(a)-len(b), cmp.Compare(a, b)) }
	if !slices.IsSortedFunc(b.await(t, backlog), numerically) {
		t.Error("the outputs were reordered")
	}
}

type tenantKey struct{}

func TestContextSurvivesTheOutbox(t *testing.T) {
	t.Parallel()
	db, published := testdb.Open(t, testdb.SQLite), make(chan *message.Message, 2)
	publisher := must(delay.NewPublisher(&broker{do: func(_ string, msg *message.Message) error {
		published <- msg
		return nil
	}}, delay.PublisherConfig{AllowNoDelay: true}))(t)
	outbox := deduplicator.NewOutbox(openStore(t, db), publisher, deduplicator.OutboxPassDelays(), deduplicator.OutboxContext(
		func(ctx context.Context, metadata message.Metadata) {
			metadata["tenant"], _ = ctx.Value(tenantKey{}).(string)
		},
		func(ctx context.Context, metadata message.Metadata) context.Context {
			return context.WithValue(ctx, tenantKey{}, metadata["tenant"])
		},
	))
	startRelay(t, outbox)
	msg := newMessage("1", "7")
	for _, length := range []time.Duration{time.Hour, time.Minute} {
		msg.SetContext(delay.WithContext(context.WithValue(t.Context(), tenantKey{}, "acme"), delay.For(length)))
		publish(t, db, outbox, "orders", msg)
		got := wait.Receive(t, "the output to be published", published)
		if got.Metadata[delay.DelayedForKey] != length.String() || got.Context().Value(tenantKey{}) != "acme" {
			t.Errorf("delay %v: metadata %v, tenant %v", length, got.Metadata, got.Context().Value(tenantKey{}))
		}
	}
}

func TestRefusalsAreSafeToLog(t *testing.T) {
	t.Parallel()
	db, logger := testdb.Open(t, testdb.SQLite), logs.NewRecorder()
	outbox := deduplicator.NewOutbox(openStore(t, db), &broker{do: func(_ string, msg *message.Message) error {
		if msg.UUID == "typed nil" {
			return (*ordering.PublishError)(nil)
		}
		return errors.New("refused " + msg.UUID)
	}}, deduplicator.OutboxLogger(logger))
	publish(t, db, outbox, "two\nlines", newMessage(strings.Repeat("forged line\n", 10_000), "7"), newMessage("typed nil", "8"))
	startRelay(t, outbox)
	await(t, db, 2, "SELECT COUNT(*) FROM output_messages WHERE attempts > 0")
	for _, entry := range logger.Errors()[:2] {
		line := fmt.Sprint(entry.Err, entry.Fields)
		if len(line) > 2000 || strings.Contains(line, "\n") {
			t.Errorf("logged %d bytes: %.100q", len(line), line)
		}
	}
}

// runUntilStopped runs an outbox, and lets a second pass.
func runUntilStopped(t *testing.T, outbox *deduplicator.Outbox) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- outbox.Run(ctx) }()
	time.Sleep(time.Second)
	return func() {
		t.Helper()
		cancel()
		noError(t, wait.Receive(t, "the outbox's Run to return", done))
	}
}

func TestLastPassPublishesWhatWasJustCommitted(t *testing.T) {
	t.Parallel()
	for name, startOther := range map[string]func(*testing.T, *sql.DB){
		"alone":                   func(*testing.T, *sql.DB) {},
		"beside a leader":         func(t *testing.T, db *sql.DB) { newPeer(t, db, reachesBroker).start(t) },
		"beside a cut-off leader": func(t *testing.T, db *sql.DB) { newPeer(t, db, cutOffFromBroker).start(t) },
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, db *sql.DB) {
				startOther(t, db)
				p := newPeer(t, db, reachesBroker)
				stop := runUntilStopped(t, p.Outbox)
				storeOutputs(t, db, p, "orders", 5)
				stop()
				wantEmptyWithin(t, db, 0)
				if name == "beside a leader" && len(p.broker.publishedUUIDs()) > 0 {
					t.Error("the instance competed with a leader that works")
				}
			})
		})
	}
}

func TestLastPassIsBounded(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, db *sql.DB) {
		p := newPeer(t, db, reachesBroker)
		var hasHung atomic.Bool
		p.broker.do = func(string, *message.Message) error {
			hasHung.Store(true)
			time.Sleep(time.Minute)
			return errRefused
		}
		stop := runUntilStopped(t, p.Outbox)
		storeOutputs(t, db, p, "orders", 1)
		time.Sleep(time.Second)
		require.True(t, hasHung.Load(), "no publish hangs")
		closing := time.Now()
		stop()
		if took := time.Since(closing); took > 4*time.Second {
			t.Errorf("the shutdown took %v", took)
		}
		time.Sleep(time.Minute)
		testdb.Want(t, db, 1, "SELECT COUNT(*) FROM output_messages")
	})
}

func TestLastPassSkipsGoChannel(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, db *sql.DB) {
		outbox := deduplicator.NewOutbox(openStore(t, db), gochannel.NewGoChannel(gochannel.Config{}, nil))
		stop := runUntilStopped(t, outbox)
		time.Sleep(time.Millisecond) // The relay is between two polls.
		storeDueOutputs(t, db, "outbox", "orders", "''", 1)
		stop()
		testdb.Want(t, db, 1, "SELECT COUNT(*) FROM output_messages")
	})
}

// closingBroker refuses messages after Close.
type closingBroker struct {
	broker
	closed atomic.Bool
}

func (b *closingBroker) Publish(topic string, messages ...*message.Message) error {
	if b.closed.Load() {
		return ordering.ErrClosed
	}
	return b.broker.Publish(topic, messages...)
}

func (b *closingBroker) Close() error {
	b.closed.Store(true)
	return nil
}

// The handler is still running when the Router closes, and the Router closes the publisher that it shares.
func TestRouterClosesAroundTheLastPass(t *testing.T) {
	t.Parallel()
	testdb.On(t, []testdb.Driver{testdb.SQLite}, func(t *testing.T, database *testdb.Database) {
		store, shared := openStore(t, database.Open(t)), &closingBroker{}
		outbox := deduplicator.NewOutbox(store, shared)
		router, in := newRouter(t, store)
		router.AddPlugin(outbox.Plugin)
		running := make(chan struct{})
		router.AddHandler("stock", "in", in, "out", shared, func(msg *message.Message) ([]*message.Message, error) {
			close(running)
			time.Sleep(300 * time.Millisecond) // A last pass that does not wait is over by now.
			return nil, outbox.Publish(msg.Context(), middleware.Tx(msg.Context()), "orders", newMessage("stored", "a"))
		})
		stop := routers.Run(t, router)
		noError(t, in.Publish("in", message.NewMessage("1", nil)))
		wait.Receive(t, "the handler to be called", running)
		stop()
		if got := shared.publishedUUIDs(); !slices.Equal(got, []string{"stored"}) {
			t.Errorf("published %v", got)
		}
	})
}

func TestHandlerMakesALastPass(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, db *sql.DB) {
		router, in := newRouter(t, openStore(t, db))
		router.AddHandler("stock", "in", in, "out", &closingBroker{}, echo)
		stop := routers.Run(t, router)
		time.Sleep(1500 * time.Millisecond)
		storeDueOutputs(t, db, "stock", "out", "''", 3)
		exec(t, db, "UPDATE output_messages SET due_at = "+sqldb.SQLite.Now())
		stop()
		wantEmptyWithin(t, db, 0)
	})
}

func TestShortLivedInstanceDeletesOldKeys(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, db *sql.DB) {
		router, in := newRouter(t, openStore(t, db, deduplicator.Retention(time.Hour)))
		exec(t, db, "INSERT INTO processed_messages (processed_at, consumer_name, message_key) VALUES ('1999-01-01', 'stock', 'old')")
		router.AddHandler("stock", "in", in, "out", &broker{}, echo)
		routers.Run(t, router)
		time.Sleep(time.Second)
		testdb.Want(t, db, 0, "SELECT COUNT(*) FROM processed_messages")
	})
}

// runHandler runs a protected handler that gets no messages.
func runHandler(t *testing.T, store *deduplicator.Store, name string, logger watermill.LoggerAdapter) {
	router := must(message.NewRouter(message.RouterConfig{}, logger))(t)
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder()))
	router.AddHandler(name, "in", gochannel.NewGoChannel(gochannel.Config{}, nil), "out", &broker{}, echo)
	routers.Run(t, router)
}

// cutDatabase returns a pool whose statements fail while isCut says so.
func cutDatabase(t *testing.T, db *sql.DB, isCut func(query string) bool) *sql.DB {
	return testdb.Hook(t, db, func(_ context.Context, e sqlhook.Event) error {
		if isCut(e.Query) {
			return errors.New("connection refused")
		}
		return nil
	})
}

func TestOutageOfAnIdleServiceIsOneLineAMinuteInItsLog(t *testing.T) {
	t.Parallel()
	for name, start := range map[string]func(*testing.T, *deduplicator.Store, watermill.LoggerAdapter){
		"outbox": func(t *testing.T, store *deduplicator.Store, logger watermill.LoggerAdapter) {
			startRelay(t, deduplicator.NewOutbox(store, &broker{}, deduplicator.OutboxLogger(logger)))
		},
		"handler": func(t *testing.T, store *deduplicator.Store, logger watermill.LoggerAdapter) {
			runHandler(t, store, "stock", logger)
		},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, db *sql.DB) {
				var down atomic.Bool
				logger := logs.NewRecorder()
				start(t, openStore(t, cutDatabase(t, db, func(string) bool { return down.Load() })), logger)
				for outages := 1; outages <= 2; outages++ {
					time.Sleep(5 * time.Second)
					down.Store(true)
					time.Sleep(90 * time.Second)
					down.Store(false)
					logged := logger.Errors()
					if len(logged) != 2*outages || !strings.Contains(logged[len(logged)-1].Msg, "can't reach its database") {
						t.Fatalf("after %d outages the log has %v", outages, logged)
					}
				}
			})
		})
	}
}

func TestTableThatCannotBeReadIsLogged(t *testing.T) {
	t.Parallel()
	for table, want := range map[string]string{
		"output_messages":    "Can't read stored outputs",
		"scheduled_messages": "Can't move scheduled messages to the outbox",
	} {
		t.Run(table, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, db *sql.DB) {
				var broken atomic.Bool
				logger := logs.NewRecorder()
				store := openStore(t, cutDatabase(t, db, func(query string) bool { return broken.Load() && strings.Contains(query, table) }))
				startRelay(t, deduplicator.NewOutbox(store, &broker{}, deduplicator.OutboxLogger(logger)))
				broken.Store(true)
				time.Sleep(5 * time.Second)
				if logged := logger.Errors(); len(logged) == 0 || logged[0].Msg != want {
					t.Errorf("the log has %v", logged)
				}
			})
		})
	}
}

func TestRelayReadsTheTablesSizeOnlyWhenBusyAndWorksWithoutIt(t *testing.T) {
	t.Parallel()
	if testdb.OnCitus() {
		t.Skip("the size is not read on Citus")
	}
	var statements, sizeReads atomic.Int32
	db := testdb.Open(t, testdb.PGX)
	hooked := testdb.Hook(t, db, func(_ context.Context, e sqlhook.Event) error {
		switch {
		case e.Step != sqlhook.Statement:
		case strings.Contains(e.Query, "pg_relation_size"):
			sizeReads.Add(1)
			return errRefused
		case strings.Contains(e.Query, "output_messages"):
			statements.Add(1)
		}
		return nil
	})
	b, logger := &broker{}, logs.NewRecorder()
	outbox := deduplicator.NewOutbox(openStore(t, hooked), b, deduplicator.OutboxLogger(logger))
	statements.Store(0)
	startRelay(t, outbox)
	wait.Until(t, "polls of the empty outbox", func() bool { return statements.Load() >= 3 })
	require.Zero(t, sizeReads.Load(), "an idle relay has read the size")

	const burst = 300
	storeDueOutputs(t, db, "outbox", "orders", "CONCAT('e', i)", burst)
	await(t, db, 0, "SELECT COUNT(*) FROM output_messages")
	require.Len(t, b.publishedUUIDs(), burst)
	require.Positive(t, sizeReads.Load())
	require.Empty(t, logger.Errors())
}
