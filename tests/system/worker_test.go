package system_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

// protection is what stands before the handler.
type protection string

const (
	unprotected protection = "unprotected"
	newestWins  protection = "RejectStale"
	keptOrder   protection = "KeepOrder"
	sequence    protection = "Sequence"
)

// options returns those of middleware.Deduplicate.
func (p protection) options() []middleware.PluginOption {
	entity, number := ordering.FromMetadata("entity"), ordering.VersionFromMetadata("number")
	switch p {
	case newestWins:
		// The traffic repeats states under new ids. Without a fingerprint, a repeat of the stored version would be held.
		state := func(msg *message.Message) []byte {
			return append([]byte(msg.Metadata.Get("entity")+": "), msg.Payload...)
		}
		return []middleware.PluginOption{middleware.RejectStale(entity, number), middleware.Fingerprint(state)}
	case keptOrder:
		return []middleware.PluginOption{middleware.KeepOrder(entity)}
	default:
		return []middleware.PluginOption{middleware.Sequence(entity, number)}
	}
}

// moment is one in the life of a message.
type moment string

const (
	received   moment = "received"   // nothing is done yet
	claimed    moment = "claimed"    // the handler is not called yet
	written    moment = "written"    // the handler has not returned yet
	committing moment = "committing" // COMMIT is not sent yet
	committed  moment = "committed"  // nobody has read the answer
	sent       moment = "sent"       // its output is published, the message is not acknowledged
)

// worker is a process with a router. Its settings come from the test.
type worker struct {
	Driver     string
	DSN        string
	Broker     brokers.Broker
	Topic      string
	Protection protection
	Mode       mode

	SharedRows  bool  // some events also update a row that all entities share
	RefuseEvery int64 // every so many publishes fail, which leaves their outputs to the outbox

	// Halt is when the process stops itself by SIGSTOP, once, with the event HaltIn.
	Halt   moment
	HaltIn string

	db        *sql.DB
	report    func(line string)
	halted    sync.Once
	publishes atomic.Int64
	usage     usage
}

// What it reports, with the event behind it.
const (
	got     = "got "
	halting = "halting "
	done    = "done "
)

func (w *worker) outputs() string { return w.Topic + "-outputs" }

// runWorker is the process. As a supervisor would, it starts again what could not start.
func runWorker(settings []byte, report func(string)) error {
	w := &worker{report: report}
	if err := json.Unmarshal(settings, w); err != nil {
		return err
	}
	if !stores.Pipelines(w.Driver) {
		db, err := sql.Open(w.Driver, w.DSN)
		if err != nil {
			return err
		}
		w.db = db
		if w.Halt != "" {
			w.db = sql.OpenDB(sqlhook.Wrap(sqlhook.Borrow(db), w.inTransaction))
		}
		w.db.SetMaxOpenConns(w.poolSize())
		w.db.SetMaxIdleConns(w.poolSize())
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	for ctx.Err() == nil {
		fmt.Fprintln(os.Stderr, "ended:", w.run(ctx))
		time.Sleep(100 * time.Millisecond)
	}
	return ctx.Err()
}

func (w *worker) poolSize() int { return 2*brokers.Shards + w.Mode.Concurrency }

func (w *worker) openStore(ctx context.Context) (_ *deduplicator.Store, closePool func(), _ error) {
	if w.db == nil {
		return stores.Open(ctx, w.Driver, w.DSN, w.poolSize())
	}
	store, err := deduplicator.Open(ctx, w.db, stores.OptionsFor(w.Driver)...)
	return store, func() {}, err
}

func (w *worker) run(ctx context.Context) error {
	subscriber, err := w.Broker.Subscriber(w.Topic)
	if err != nil {
		return err
	}
	defer subscriber.Close() //nolint:errcheck // the router has closed it
	publisher, err := w.Broker.Publisher()
	if err != nil {
		return err
	}
	defer publisher.Close() //nolint:errcheck // the router has closed it
	router, err := message.NewRouter(message.RouterConfig{}, stderr{})
	if err != nil {
		return err
	}
	router.AddMiddleware(w.around)
	if w.Protection != unprotected {
		store, closePool, err := w.openStore(ctx)
		if err != nil {
			return err
		}
		defer closePool()
		options := append(w.Protection.options(), w.Mode.options()...)
		router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("event_id"), options...))
		if w.Mode.Batch {
			w.addBatchHandler(router, store, subscriber, haltingPublisher{publisher, w})
			return router.Run(ctx)
		}
	}
	router.AddHandler("effects", w.Topic, subscriber, w.outputs(), haltingPublisher{publisher, w}, w.handle)
	return router.Run(ctx)
}

type eventKey struct{}

// around is outside of everything else.
func (w *worker) around(h message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		event := msg.Metadata.Get("event_id")
		msg.SetContext(context.WithValue(msg.Context(), eventKey{}, event))
		w.report(got + event)
		w.reached(received, event)
		defer w.report(done + event)
		return h(msg)
	}
}

func (w *worker) reached(at moment, event string) {
	if at == w.Halt && event == w.HaltIn {
		w.halted.Do(func() {
			w.report(halting + event)
			child.StopSelf()
		})
	}
}

func (w *worker) inTransaction(ctx context.Context, e sqlhook.Event) error {
	event, _ := ctx.Value(eventKey{}).(string)
	switch {
	case e.Step == sqlhook.StatementDone && strings.Contains(e.Query, "INSERT") && strings.Contains(e.Query, "processed_messages"):
		w.reached(claimed, event)
	case e.Step == sqlhook.Commit:
		w.reached(committing, event)
	case e.Step == sqlhook.CommitDone && e.Err == nil:
		w.reached(committed, event)
	}
	return nil
}

type haltingPublisher struct {
	message.Publisher
	worker *worker
}

func (p haltingPublisher) Publish(topic string, messages ...*message.Message) error {
	if every := p.worker.RefuseEvery; every > 0 && p.worker.publishes.Add(1)%every == 0 {
		return errPlanned
	}
	err := p.Publisher.Publish(topic, messages...)
	for _, msg := range messages {
		p.worker.reached(sent, msg.Metadata.Get("event_id"))
	}
	return err
}

var errPlanned = errors.New("planned failure")

// handle writes the entity's history, and returns one message about it.
func (w *worker) handle(msg *message.Message) ([]*message.Message, error) {
	ctx, event := msg.Context(), msg.Metadata.Get("event_id")
	if w.Protection == unprotected {
		tx, err := w.db.BeginTx(ctx, nil)
		if err != nil {
			return nil, err
		}
		returned, err := w.write(ctx, tx, msg)
		if err != nil {
			return nil, errors.Join(err, tx.Rollback())
		}
		return returned, tx.Commit()
	}
	if claim, _ := core.ClaimFromContext(ctx); claim.Held == nil { // Held messages run in parallel in any mode.
		defer w.usage.observe(middleware.Tx(ctx), w.report)()
	}
	if w.Mode.Chained {
		if err := w.usage.observeChain(ctx, w.report); err != nil {
			return nil, err
		}
	} else if w.Mode.Concurrency > 0 && w.Mode.Groups == 0 {
		time.Sleep(5 * time.Millisecond) // Concurrency is for handlers that wait.
	}
	returned, err := w.write(ctx, middleware.Tx(ctx), msg)
	if err != nil {
		return nil, err
	}
	if claim, _ := core.ClaimFromContext(ctx); msg.Metadata.Get("fails") != "" && claim.Held == nil {
		return nil, errPlanned
	}
	w.reached(written, event)
	return returned, nil
}

var historyTables = []string{
	"CREATE TABLE entities (entity varchar(20) PRIMARY KEY, place integer NOT NULL, number integer NOT NULL)",
	"CREATE TABLE history (entity varchar(20) NOT NULL, place integer NOT NULL, number integer NOT NULL, output varchar(40) NOT NULL, PRIMARY KEY (entity, place))",
}

// write locks the entity's row until the commit, so that places are in the order of commits.
func (w *worker) write(ctx context.Context, tx *sql.Tx, msg *message.Message) ([]*message.Message, error) {
	entity, output := msg.Metadata.Get("entity"), message.NewMessage(watermill.NewUUID(), nil)
	for _, statement := range []string{
		"UPDATE entities SET place = place + 1, number = " + msg.Metadata.Get("number") + " WHERE entity = '" + entity + "'",
		"INSERT INTO history (entity, place, number, output) SELECT entity, place, number, '" + output.UUID + "' FROM entities WHERE entity = '" + entity + "'",
	} {
		if _, err := tx.ExecContext(ctx, statement); err != nil {
			return nil, err
		}
	}
	if w.SharedRows {
		if err := updateSharedRow(ctx, tx, entity, msg.Metadata.Get("number")); err != nil {
			return nil, err
		}
	}
	output.Metadata = message.Metadata{"entity": entity, ordering.PartitionKeyMetadata: entity, "event_id": msg.Metadata.Get("event_id")}
	return []*message.Message{output}, nil
}

// stderr is the log of a worker.
type stderr struct{ watermill.NopLogger }

func (stderr) Error(msg string, err error, fields watermill.LogFields) {
	fmt.Fprintln(os.Stderr, time.Now().Format("15:04:05.000"), msg, err, fields["key"])
}
func (l stderr) With(watermill.LogFields) watermill.LoggerAdapter { return l }
