package system_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// instance is a process with a router and a pool of its own.
type instance struct {
	*system
	dead   atomic.Bool   // its connections are cut, and its acknowledgements lost
	ends   chan struct{} // closed when it dies or is to be replaced
	end    func()
	frozen atomic.Int64 // until when, in Unix nanoseconds
	groups bool         // messages share transactions
}

// run starts an instance and returns when the next one is to start, or when ctx has ended and it
// is closed. Otherwise it is closed in the background.
func (s *system) run(ctx context.Context, background *sync.WaitGroup) error {
	i := &instance{system: s, ends: make(chan struct{}), groups: s.chance.percent(50)}
	i.end = sync.OnceFunc(func() { close(i.ends) })
	connector, err := s.connector()
	if err != nil {
		return err
	}
	db := sql.OpenDB(sqlhook.Wrap(mortal{connector, i}, i.fault))
	db.SetMaxOpenConns(testdb.PoolSize)
	db.SetMaxIdleConns(testdb.PoolSize)
	store, err := deduplicator.Open(ctx, db, teststore.Options(db)...)
	if err != nil {
		return errors.Join(err, db.Close())
	}
	router, err := message.NewRouter(message.RouterConfig{}, s.report)
	if err != nil {
		return errors.Join(err, db.Close())
	}
	options := []middleware.PluginOption{middleware.KeepOrder(ordering.FromMetadata("entity"))}
	if i.groups {
		options = append(options, middleware.Groups(20))
	}
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("event_id"), options...))
	router.AddHandler("count", "events", subscriber{i}, "counted", publisher{i}, i.handle)
	ended := make(chan error, 1)
	go func() { ended <- router.Run(context.WithoutCancel(ctx)) }()
	end := func() error {
		err := errors.Join(router.Close(), <-ended, db.Close())
		if i.dead.Load() {
			return nil
		}
		return err
	}
	select {
	case err := <-ended:
		return errors.Join(err, db.Close())
	case <-router.Running(): // one that is closed earlier waits half a minute for nothing
	}
	select {
	case err := <-ended:
		return errors.Join(err, db.Close())
	case <-i.ends:
		background.Go(func() { s.report.error(end()) })
		return nil
	case <-ctx.Done():
		return end()
	}
}

func (s *system) connector() (driver.Connector, error) {
	db, err := sql.Open(s.database.Driver.Name, s.database.DSN)
	if err != nil {
		return nil, err
	}
	defer db.Close() //nolint:errcheck // it has no connections
	return db.Driver().(driver.DriverContext).OpenConnector(s.database.DSN)
}

// pause waits up to d. It returns false if ctx ended or the instance has died.
func (i *instance) pause(ctx context.Context, d time.Duration) bool {
	return async.Pause(ctx, i.chance.upTo(d)) && !i.dead.Load()
}

// mortal gives a dead instance no connections.
type mortal struct {
	driver.Connector
	instance *instance
}

func (m mortal) Connect(ctx context.Context) (driver.Conn, error) {
	if m.instance.dead.Load() {
		return nil, sqlhook.ErrCut
	}
	return m.Connector.Connect(ctx)
}

// hang lets the instance take longer now and then. Sometimes all of it stands still for so
// long that others take it for dead.
func (i *instance) hang() {
	if i.chance.percent(2) {
		time.Sleep(i.chance.upTo(50 * time.Millisecond))
	}
	if i.chance.percent(0.004) {
		i.report.count("freeze")
		i.frozen.Store(time.Now().Add(7 * time.Second).UnixNano())
	}
	time.Sleep(time.Until(time.Unix(0, i.frozen.Load())))
}

// fault is called at each step of each of the instance's transactions.
func (i *instance) fault(_ context.Context, e sqlhook.Event) error {
	i.hang()
	switch {
	case i.chance.percent(0.02):
		i.report.count("death")
		i.dead.Store(true)
		i.end()
	case i.chance.percent(0.01):
		i.report.count("replacement")
		i.end()
	}
	switch {
	case i.dead.Load():
		return sqlhook.ErrCut
	case (e.Step == sqlhook.Commit || e.Step == sqlhook.CommitDone) && i.chance.percent(0.5):
		i.report.count("lost " + string(e.Step))
		return sqlhook.ErrCut
	}
	return nil
}

// handle notes the effect of an event, and counts it in a row that all entities of the shards
// share. It returns an output about the entity, and one about the row.
func (i *instance) handle(msg *message.Message) ([]*message.Message, error) {
	ctx, id := msg.Context(), watermill.NewUUID()
	tx, entity, number := middleware.Tx(ctx), msg.Metadata.Get("entity"), msg.Metadata.Get("number")
	_, err := tx.ExecContext(ctx, fmt.Sprintf("INSERT INTO effects (entity, number, id, after)"+
		" SELECT '%s', %s, '%s', COALESCE(MAX(number), 0) FROM effects WHERE entity = '%s'", entity, number, id, entity))
	if err != nil {
		return nil, err
	}
	claim, _ := core.ClaimFromContext(ctx)
	if msg.Metadata.Get("fails") != "" && claim.Held == nil || i.chance.percent(1) {
		return nil, errFault
	}
	total, name := 0, "total"+entity[len(entity)-1:]
	if _, err := tx.ExecContext(ctx, "UPDATE totals SET n = n + 1 WHERE name = '"+name+"'"); err != nil {
		return nil, err
	}
	if err := tx.QueryRowContext(ctx, "SELECT n FROM totals WHERE name = '"+name+"'").Scan(&total); err != nil {
		return nil, err
	}
	return []*message.Message{output(id, entity, number), output(id, name, strconv.Itoa(total))}, nil
}

func output(effect, entity, number string) *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), nil)
	msg.Metadata = message.Metadata{"effect": effect, "entity": entity, "number": number}
	return msg
}

// report counts what the routers log, and what else happens.
type report struct {
	watermill.NopLogger
	mu     sync.Mutex
	counts map[string]int
}

func (r *report) count(what string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.counts[what]++
}

// error counts how instances end that should not.
func (r *report) error(err error) {
	if err != nil {
		text, _, _ := strings.Cut(err.Error(), "\n")
		r.count("instance ended: " + text)
	}
}

func (r *report) Error(msg string, _ error, _ watermill.LogFields) { r.count(msg) }

func (r *report) Info(msg string, _ watermill.LogFields) {
	if strings.HasPrefix(msg, "Held") {
		r.count(msg)
	}
}

func (r *report) With(watermill.LogFields) watermill.LoggerAdapter { return r }

func (r *report) String() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	var all []string
	for _, what := range slices.Sorted(maps.Keys(r.counts)) {
		all = append(all, fmt.Sprintf("%s: %d", what, r.counts[what]))
	}
	return strings.Join(all, "; ")
}
