package system_test

import (
	"context"
	"database/sql"
	"errors"
	"flag"
	"fmt"
	"maps"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"go.uber.org/goleak"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/leaks"
)

// TestMain makes this binary a worker or a shop if a test has started it as one.
func TestMain(m *testing.M) {
	child.Main(runChild)
	// The tests wait much of the time, but each has several busy workers. If more than two tests for each processor run at
	// once, a starved RabbitMQ fails to declare their queues. A -parallel on the command line replaces this default.
	_ = flag.Set("test.parallel", strconv.Itoa(2*runtime.GOMAXPROCS(0)))
	leaks.Main(m,
		// Watermill leaves one behind when Run can't subscribe, as with a database that is away.
		goleak.IgnoreAnyFunction("github.com/ThreeDotsLabs/watermill/message.(*Router).watchAllHandlersStopped.func1"),
		// sarama's metrics share one ticker per process, which never ends.
		goleak.IgnoreTopFunction("github.com/rcrowley/go-metrics.(*meterArbiter).tick"),
		leaks.OfWatermillAMQP)
}

// hangs is when a test gives up, on a busy machine.
const hangs = 3 * time.Minute

// trial is a topic, a database, workers, and what is known about them.
type trial struct {
	*testing.T
	worker    // the settings of the next one
	db        *sql.DB
	publisher message.Publisher
	workers   map[string]*child.Process

	mu        sync.Mutex // guards what follows
	published map[string]int
	left      map[string][]string // by entity, the outputs in the order of their first copies
	failing   map[string]bool     // events whose handler fails at first
	busy      string              // the worker that has got the last message
	used      []string            // features that workers have seen in action
}

func newTrial(t *testing.T, database *testdb.Database, broker brokers.Broker, entities ...string) *trial {
	t.Helper()
	tr := &trial{T: t, db: database.Open(t), workers: map[string]*child.Process{}, published: map[string]int{}, left: map[string][]string{}, failing: map[string]bool{}}
	tr.Driver, tr.DSN, tr.Broker, tr.Topic = database.Driver.Name, database.DSN, broker, "system-"+watermill.NewShortUUID()
	for _, statement := range historyTables {
		tr.exec(statement)
	}
	for _, entity := range entities {
		tr.exec("INSERT INTO entities (entity, place, number) VALUES ('" + entity + "', 0, 0)")
	}
	group, audit := check(broker.Subscriber(tr.Topic))(t), check(broker.Subscriber(tr.Topic+"-audit"))(t)
	tr.must(errors.Join(group.(message.SubscribeInitializer).SubscribeInitialize(tr.Topic), group.Close()))
	tr.must(audit.(message.SubscribeInitializer).SubscribeInitialize(tr.outputs()))
	outputs := check(audit.Subscribe(t.Context(), tr.outputs()))(t)
	var listening sync.WaitGroup
	listening.Go(func() {
		for msg := range outputs {
			tr.mu.Lock()
			if entity := msg.Metadata.Get("entity"); !slices.Contains(tr.left[entity], msg.UUID) {
				tr.left[entity] = append(tr.left[entity], msg.UUID)
			}
			tr.mu.Unlock()
			msg.Ack()
		}
	})
	tr.publisher = check(broker.Publisher())(t)
	t.Cleanup(func() {
		for name := range tr.workers {
			tr.kill(name)
		}
		tr.must(errors.Join(audit.Close(), tr.publisher.Close()))
		listening.Wait()
		broker.Drop(t, tr.Topic, tr.Topic)
		broker.Drop(t, tr.outputs(), tr.Topic+"-audit")
	})
	return tr
}

func check[V any](value V, err error) func(t testing.TB) V { return testdb.Must(value, err) }

func (tr *trial) must(err error) {
	tr.Helper()
	if err != nil {
		tr.Fatal(err)
	}
}

func (tr *trial) exec(statement string) { tr.Helper(); testdb.Exec(tr, tr.db, statement) }

// start starts a worker with the trial's settings.
func (tr *trial) start(name string) *child.Process {
	tr.Helper()
	return tr.startBinary(name, check(os.Executable())(tr))
}

func (tr *trial) startBinary(name, path string) *child.Process {
	tr.Helper()
	tr.workers[name] = child.SpawnBinary(tr.T, path, &tr.worker, func(line string) {
		tr.mu.Lock()
		defer tr.mu.Unlock()
		if strings.HasPrefix(line, got) {
			tr.busy = name
		} else if feature, ok := strings.CutPrefix(line, uses); ok {
			tr.used = append(tr.used, feature)
		}
	})
	return tr.workers[name]
}

func (tr *trial) kill(name string) { tr.end(name, (*child.Process).Kill) }

// end ends a worker, and looks at its log.
func (tr *trial) end(name string, how func(*child.Process)) {
	tr.Helper()
	p := tr.workers[name]
	delete(tr.workers, name)
	how(p)
	log := strings.Split(p.Stderr(), "\n")
	for _, line := range log {
		key := line[strings.LastIndex(line, " ")+1:]
		if strings.Contains(line, "Message is held") && !tr.fails(key) {
			tr.Errorf("%s has held a message whose handler did not fail: %s", name, line)
		}
	}
	if tr.Failed() {
		tr.Logf("%s, end of its log:\n%s", name, strings.Join(log[max(0, len(log)-20):], "\n"))
	}
}

func (tr *trial) fails(event string) bool {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	return tr.failing[event]
}

func newEvent(entity string, number int) *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), []byte("state "+strconv.Itoa(number)))
	msg.Metadata = message.Metadata{"entity": entity, "number": strconv.Itoa(number), "event_id": fmt.Sprint(entity, "/", number), ordering.PartitionKeyMetadata: entity}
	return msg
}

// publish publishes messages one after the other.
func (tr *trial) publish(messages ...*message.Message) {
	tr.Helper()
	for _, msg := range messages {
		tr.must(tr.send(tr.Context(), msg))
	}
}

// send publishes messages until the broker has confirmed them.
func (tr *trial) send(ctx context.Context, messages ...*message.Message) error {
	for _, msg := range messages {
		number, err := strconv.Atoi(msg.Metadata.Get("number"))
		if err != nil {
			return err
		}
		tr.mu.Lock()
		entity := msg.Metadata.Get("entity")
		tr.published[entity] = max(tr.published[entity], number)
		if msg.Metadata.Get("fails") != "" {
			tr.failing[msg.Metadata.Get("event_id")] = true
		}
		tr.mu.Unlock()
	}
	for {
		err := tr.publisher.Publish(tr.Topic, messages...)
		if err == nil || ctx.Err() != nil {
			return err
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// await calls condition until it returns nil.
func (tr *trial) await(what string, condition func() error) {
	tr.Helper()
	for deadline := time.Now().Add(hangs); ; time.Sleep(20 * time.Millisecond) {
		err := condition()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			tr.Fatalf("no %s: %v", what, err)
		}
	}
}

func (tr *trial) count(query string) int { tr.Helper(); return testdb.Count(tr, tr.db, query) }

func (tr *trial) rows(from string) int { return tr.count("SELECT COUNT(*) FROM " + from) }

// finish waits until all is done, and fails the test if a promise is broken.
func (tr *trial) finish() {
	tr.Helper()
	last := 0
	for _, number := range tr.published {
		last = max(last, number)
	}
	tr.await("end of all work", func() error {
		var behind, held, outputs int
		err := tr.db.QueryRowContext(tr.Context(), "SELECT (SELECT COUNT(*) FROM entities WHERE number < "+strconv.Itoa(last)+"),"+
			" (SELECT COUNT(*) FROM held_messages), (SELECT COUNT(*) FROM output_messages)").Scan(&behind, &held, &outputs)
		if err == nil && behind+held+outputs > 0 {
			err = fmt.Errorf("%d entities wait for their last event, %d messages are held, %d outputs are stored", behind, held, outputs)
		}
		return err
	})
	var broken []string
	tr.await("outputs of all effects", func() (err error) {
		broken, err = tr.compare()
		return err
	})
	if len(broken) > 0 {
		tr.Fatalf("%d promises are broken, first\n%s", len(broken), strings.Join(broken[:min(len(broken), 20)], "\n"))
	}
}

// compare returns what is wrong, and an error if outputs are missing.
func (tr *trial) compare() (broken []string, err error) {
	tr.Helper()
	effects, outputs := map[string][]int{}, map[string][]string{}
	rows, err := tr.db.QueryContext(tr.Context(), "SELECT entity, number, output FROM history ORDER BY entity, place")
	tr.must(err)
	defer rows.Close() //nolint:errcheck // Err tells
	for rows.Next() {
		var entity, output string
		var number int
		tr.must(rows.Scan(&entity, &number, &output))
		effects[entity] = append(effects[entity], number)
		outputs[entity] = append(outputs[entity], output)
	}
	tr.must(rows.Err())
	tr.mu.Lock()
	defer tr.mu.Unlock()
	for _, entity := range slices.Sorted(maps.Keys(tr.published)) {
		got, last, left := effects[entity], tr.published[entity], tr.left[entity]
		rising := slices.IsSorted(got) && len(slices.Compact(slices.Clone(got))) == len(got)
		if !rising || got[len(got)-1] != last || len(got) != last && tr.Protection != newestWins {
			broken = append(broken, fmt.Sprintf("%s has the effects %v of %d events", entity, got, last))
		}
		if len(left) < len(outputs[entity]) {
			err = fmt.Errorf("%s has %d of %d outputs", entity, len(left), len(outputs[entity]))
		} else if !slices.Equal(left, outputs[entity]) {
			broken = append(broken, fmt.Sprintf("%s has the outputs %v of the effects %v", entity, left, outputs[entity]))
		}
	}
	return broken, err
}
