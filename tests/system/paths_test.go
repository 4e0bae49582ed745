package system_test

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

// path is how workers reach PostgreSQL. The zero value is the database's ordinary driver, without a pooler.
type path struct {
	driver string
	pooled bool
}

func (p path) String() string {
	if p.pooled {
		return p.driver + ",pgbouncer"
	}
	return p.driver + ",direct"
}

// TestChaos on Kafka, for each way to send a single message's statements together.
func TestChaosOnEachPath(t *testing.T) {
	t.Parallel()
	seed, rounds := env.Seed(t, "CHAOS_SEED"), int(env.Number(t, "CHAOS_PATH_ROUNDS", 0))
	if rounds == 0 {
		t.Skip("make test-long runs it")
	}
	broker := services.NewInstance(t, services.Kafka)
	clients := brokers.Broker{Name: services.Kafka, Value: broker.Value()}
	runs := 0
	for _, driver := range []string{testdb.PGX.Name, stores.Pool, stores.OpenDB} {
		for _, m := range []mode{single, chained} {
			if m.Chained && !stores.Pipelines(driver) {
				continue
			}
			for _, p := range []path{{driver, false}, {driver, true}} {
				for round := range rounds {
					protection := []protection{keptOrder, sequence, newestWins}[(runs/rounds+round)%3]
					random := rand.New(rand.NewPCG(seed, uint64(runs)))
					runs++
					t.Run(fmt.Sprint(m, ",", p, ",", protection), func(t *testing.T) {
						c := &chaos{broker: broker, server: services.NewInstance(t, services.Postgres), random: random}
						c.modes, c.path = []mode{m}, p
						c.run(t, clients, testdb.PGX, protection)
					})
				}
			}
		}
	}
}
