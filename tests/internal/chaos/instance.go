package chaos

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

// handler is one way to use the plugin.
type handler struct {
	name       string
	appliesAll bool // Otherwise it may drop an event that a later one has overtaken.
	options    []middleware.PluginOption
}

var handlers = []handler{
	{"ordered", true, []middleware.PluginOption{middleware.KeepOrder(app.Entity)}},
	{"grouped", true, []middleware.PluginOption{middleware.KeepOrder(app.Entity), middleware.Groups(10)}},
	{"sequenced", true, []middleware.PluginOption{middleware.Sequence(app.Entity, app.Number)}},
	{"latest", false, []middleware.PluginOption{middleware.RejectStale(app.Entity, app.Number), middleware.Groups(10)}},
}

const (
	lostResponseEvery = 25 // commits, on average
	failureEvery      = 13 // events of an entity
)

var errOnPurpose = errors.New("the first attempt fails, so that the event is held")

// instance is one process of the service.
type instance struct {
	brokers []*aheadtest.Broker // One for each handler.
}

func (r *run) startInstance(number int, pool *sql.DB) *instance {
	t := r.t
	db := testdb.Hook(t, pool, r.loseResponses)
	db.SetMaxOpenConns(pool.Stats().MaxOpenConnections - 1) // The run's own queries use the pool too.
	db.SetMaxIdleConns(pool.Stats().MaxOpenConnections - 1)
	store := testdb.Must(deduplicator.Open(t.Context(), db, deduplicator.Isolation(sql.LevelReadCommitted)))(t)

	log := &logTail{}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("instance %d:\n%s", number, log)
		}
	})
	router := testdb.Must(message.NewRouter(message.RouterConfig{}, watermill.NewSlogLogger(slog.New(slog.NewTextHandler(log, nil)))))(t)
	retry := middleware.Retry(middleware.RetryPolicy{
		ImmediateAttempts: 1, InitialBackoff: 50 * time.Millisecond, MaxBackoff: time.Second,
	})
	i := &instance{}
	for _, h := range handlers {
		broker := aheadtest.New(shards)
		i.brokers = append(i.brokers, broker)
		options := append([]middleware.PluginOption{middleware.Handlers(h.name), retry}, h.options...)
		router.AddPlugin(middleware.Deduplicate(store, app.Key, options...))
		router.AddHandler(h.name, "events", broker, h.name, &r.outputs, r.apply(h, store))
	}
	routers.Run(t, router)
	return i
}

func (r *run) loseResponses(_ context.Context, e sqlhook.Event) error {
	started := r.published.Load() > 0 // Open does not retry.
	if !started || e.Step != sqlhook.CommitDone || e.Err != nil || rand.IntN(lostResponseEvery) != 0 {
		return nil
	}
	r.lostResponses.Add(1)
	return sqlhook.ErrCut
}

// apply returns the function of a handler. It counts the event in its entity's account, and returns it as an output.
func (r *run) apply(h handler, store *deduplicator.Store) message.HandlerFunc {
	// MySQL assigns from left to right, so latest comes last.
	update := core.StoreOf(store).Database().Bind("UPDATE accounts SET applied = applied + 1," +
		" skips = skips + CASE WHEN latest + 1 < ? THEN 1 ELSE 0 END," +
		" repeats = repeats + CASE WHEN latest >= ? THEN 1 ELSE 0 END, latest = ? WHERE handler = ? AND entity = ?")
	return func(msg *message.Message) ([]*message.Message, error) {
		ctx, entity := msg.Context(), msg.Metadata.Get("entity")
		number, err := app.Number(msg)
		if err != nil {
			return nil, err
		}
		if _, err := middleware.Tx(ctx).ExecContext(ctx, update, number, number, number, h.name, entity); err != nil {
			return nil, err
		}
		if number%failureEvery == 0 {
			if _, failedBefore := r.heldOnce.LoadOrStore(fmt.Sprint(h.name, entity, "/", number), true); !failedBefore {
				return nil, errOnPurpose
			}
		}
		return []*message.Message{app.Event(entity, int(number))}, nil
	}
}

func (i *instance) deliver(shard int, entity string, number int) {
	for _, broker := range i.brokers {
		broker.Add(shard, app.Event(entity, number))
	}
}

func (i *instance) awaitAcks(t *testing.T) {
	t.Helper()
	for _, broker := range i.brokers {
		broker.AwaitAcks(t)
	}
}

// logTail keeps the last lines of a log.
type logTail struct {
	mu    sync.Mutex
	lines []string
}

func (l *logTail) Write(line []byte) (int, error) {
	const kept = 30
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lines = append(l.lines[max(0, len(l.lines)-kept+1):], string(line))
	return len(line), nil
}

func (l *logTail) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Join(l.lines, "")
}
