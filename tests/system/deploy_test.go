package system_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// Three workers of a release are replaced one by one under load, with a rollback and a kill on the way. They leave
// held messages and unsent outputs behind, and while they lead they retry and relay those of the new workers.
func TestRollingDeploy(t *testing.T) {
	t.Parallel()
	seed, rounds := env.Seed(t, "DEPLOY_SEED"), int(env.Number(t, "DEPLOY_ROUNDS", 0))
	if rounds == 0 {
		t.Skip("make test-long runs it, or set DEPLOY_ROUNDS")
	}
	baseline.Each(t, func(t *testing.T, release baseline.Release) {
		deployOver(t, buildReleasedWorker(t, release), seed, rounds)
	})
}

func deployOver(t *testing.T, oldWorker string, seed uint64, rounds int) {
	kafka, rabbitMQ := services.Value(t, services.Kafka), services.Value(t, services.AMQP)
	for i, broker := range []brokers.Broker{{Name: services.Kafka, Value: kafka}, {Name: services.AMQP, Value: rabbitMQ}} {
		t.Run(string(broker.Name), func(t *testing.T) {
			t.Parallel()
			for round := range rounds {
				driver, protection := testdb.Remote[(i+round)%2], []protection{keptOrder, sequence}[round/2%2]
				t.Run(fmt.Sprint(protection, " on ", driver.Name), func(t *testing.T) {
					d := newDeploy(t, driver, broker)
					d.Protection, d.random = protection, rand.New(rand.NewPCG(seed, uint64(2*round+i)))
					d.run(oldWorker, check(os.Executable())(t))
				})
			}
		})
	}
}

func buildReleasedWorker(t *testing.T, release baseline.Release) (path string) {
	source := release.Checkout(t)
	apply(t, source, check(os.ReadFile("testdata/worker_"+string(release)+".patch"))(t))
	baseline.Go(t, source, "test", "-c", "-vet=off", "-ldflags=-s", "-o", "worker", "./tests/system")
	return filepath.Join(source, "worker")
}

type deploy struct {
	*trial
	entities     []string
	random       *rand.Rand
	stageEffects int // how many effects each combination of versions must produce
}

func newDeploy(t *testing.T, driver testdb.Driver, broker brokers.Broker) *deploy {
	// The baseline's worker cannot handle event 2 of "held", or publish the outputs of "unsent".
	d := &deploy{entities: []string{"held", "unsent"}, stageEffects: int(env.Number(t, "DEPLOY_STAGE_EVENTS", 100))}
	for i := range 28 {
		d.entities = append(d.entities, fmt.Sprint("entity-", i))
	}
	d.trial = newTrial(t, testdb.Create(t, driver), broker, d.entities...)
	d.failing["held/2"] = true
	d.RefuseEvery = 40
	return d
}

func (d *deploy) run(oldWorker, newWorker string) {
	// 6722ff1 ignores Concurrency, so for worker c it then comes and goes with the new version.
	modes := map[string]mode{"a": single, "b": grouped, "c": {Groups: 50, Concurrency: 6}}
	start := func(name, binary string) *child.Process {
		d.Mode = modes[name]
		return d.startBinary(name, binary)
	}
	for name := range modes {
		start(name, oldWorker)
	}
	stopTraffic := d.startTraffic()
	defer stopTraffic()
	d.awaitRows(d.stageEffects, "history")
	d.awaitRows(3, "held_messages WHERE entity = 'held'")
	d.awaitRows(3, "output_messages WHERE entity = 'unsent'")

	for _, stage := range []struct {
		what, worker, binary string
		stop                 func(*child.Process)
	}{
		{"first upgrade", "c", newWorker, (*child.Process).Terminate},
		{"rollback", "c", oldWorker, (*child.Process).Terminate},
		{"upgrade after a kill", "b", newWorker, (*child.Process).Kill},
		{"second upgrade", "a", newWorker, (*child.Process).Terminate},
		{"last upgrade", "c", newWorker, (*child.Process).Terminate},
	} {
		d.Logf("%s at %d effects, %d held messages, %d unsent outputs",
			stage.what, d.rows("history"), d.rows("held_messages"), d.rows("output_messages"))
		d.end(stage.worker, stage.stop)
		start(stage.worker, stage.binary).Await("message", func(line string) bool { return strings.HasPrefix(line, done) })
		d.awaitRows(d.rows("history")+d.stageEffects, "history")
	}
	stopTraffic()

	// The backoff of what the baseline left has grown with the length of the run: do not wait for it.
	for _, statement := range []string{
		"UPDATE held_messages SET due_at = held_at WHERE message_key = 'held/2' AND due_at IS NOT NULL",
		"UPDATE output_messages SET due_at = stored_at WHERE entity = 'unsent' AND attempts > 0",
	} {
		d.await("shorter backoff", func() error { // It may deadlock with a worker.
			_, err := d.db.ExecContext(d.Context(), statement)
			return err
		})
	}
	d.finish()
	d.Logf("%d effects", d.rows("history"))
}

// startTraffic publishes one event of each entity at a time. When stop returns, all entities have the same number.
func (d *deploy) startTraffic() (stop func()) {
	wanted, cancel := context.WithCancel(d.Context())
	var producer sync.WaitGroup
	producer.Go(func() {
		for number := 1; wanted.Err() == nil; number++ {
			ctx, cancel := context.WithTimeout(d.Context(), hangs)
			err := d.send(ctx, d.burst(number)...)
			cancel()
			if err != nil {
				d.Error(err)
				return
			}
			time.Sleep(300 * time.Millisecond)
		}
	})
	return func() { cancel(); producer.Wait() }
}

func (d *deploy) burst(number int) []*message.Message {
	var burst []*message.Message
	for _, entity := range d.entities {
		if number > 1 && d.random.IntN(10) == 0 { // a duplicate, often of an event that the other version handled
			burst = append(burst, newEvent(entity, 1+d.random.IntN(number-1)))
		}
		msg := newEvent(entity, number)
		if d.random.IntN(50) == 0 {
			msg.Metadata.Set("fails", "at first")
		}
		burst = append(burst, msg)
	}
	return burst
}

func (d *deploy) awaitRows(want int, from string) {
	d.await("rows in "+from, func() error {
		if n := d.rows(from); n < want {
			return fmt.Errorf("%d of %d", n, want)
		}
		return nil
	})
}
