package amqp_test

import (
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/load"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
)

// V50: the first instance got all shards. Here instances come, leave, are killed and stand still,
// CREW_ROUNDS times.
func TestInstancesShareTheShards(t *testing.T) {
	onEither(t, func(f *fixture) {
		c := newCrew(f.T, []string{f.url}, 64, load.AsPublished)
		f.Cleanup(func() { rabbitmq.Drop(f, f.url, c.Topic, shards, load.AsPublished) })
		for range env.Number(f, "CREW_ROUNDS", 1) {
			c.start("a")
			c.balanced("the first", "a")
			c.start("b")
			c.balanced("a second one", "a", "b")
			c.start("c")
			c.balanced("a third one", "a", "b", "c")
			c.instances["a"].Kill()
			c.balanced("one is killed", "b", "c")
			c.instances["b"].Stop()
			c.balanced("one stands still", "c")
			c.instances["b"].Continue()
			c.balanced("it goes on", "b", "c")
			c.instances["b"].Terminate()
			c.balanced("one leaves", "c")
			c.instances["c"].Terminate()
		}
		c.start("a")
		c.finish(0)
	})
}
