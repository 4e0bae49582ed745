package behaviour_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	s "github.com/watermillidempotent/watermill-idempotent/tests/compat/behaviour/scenario"
)

var (
	brokers  = []s.Broker{s.Kafka, s.Quorum, s.Classic, s.WatermillKafka, s.WatermillQuorum, s.WatermillClassic, s.OpenKafka}
	messages = []s.Message{s.New, s.Duplicate, s.ByRepair, s.ByRequeuer, s.MovedBack}
	handlers = []s.Handler{s.Succeeds, s.Copies, s.FailsOnce, s.Fails, s.Violates, s.Hangs, s.Outage}
)

func newCase(setUp string, broker s.Broker, message s.Message, handler s.Handler) s.Case {
	return s.Case{SetUp: setUp, Broker: broker, Message: message, Handler: handler}
}

// namedCases need more than two values at once. Each is a regression of some release, or what its repair must not break.
var namedCases = map[string][]s.Case{
	"requeued message's output needs no reader": {
		newCase("watermill-retry", s.Classic, s.ByRepair, s.CopiesUnread),
		newCase("watermill-retry", s.Classic, s.ByRequeuer, s.CopiesUnread),
		newCase("plugin", s.Quorum, s.MovedBack, s.CopiesUnread),
	},
	"requeued message is dead-lettered again": {
		newCase("only-permanent", s.Classic, s.ByRequeuer, s.Fails),
		newCase("only-permanent", s.Quorum, s.MovedBack, s.Violates),
	},
	"message that always times out leaves its queue": {
		newCase("watermill-earlier-middleware", s.Quorum, s.New, s.Hangs),
		newCase("watermill-excepted", s.Classic, s.New, s.Hangs),
		newCase("timeout-first", s.Quorum, s.New, s.Hangs),
	},
	"another router's breaker excuses nothing": {
		newCase("second-router", s.Classic, s.New, s.Fails),
	},
	"bad message behind a breaker": {
		newCase("watermill-breaker", s.Quorum, s.New, s.Fails),
	},
	"poison queue in the transaction": {
		newCase("foreign-late-poison", s.Kafka, s.New, s.Violates),
		newCase("foreign-late-poison", s.Classic, s.New, s.Fails),
		newCase("late-poison", s.Classic, s.New, s.Violates),
	},
	"healthy message uses up no delivery": {
		newCase("readme", s.Quorum, s.New, s.Outage),
		newCase("readme", s.Classic, s.New, s.Silence),
		newCase("watermill-retry", s.Quorum, s.New, s.Outage),
		newCase("watermill-retry", s.Classic, s.New, s.Silence),
		newCase("timeout-first", s.Classic, s.New, s.Silence),
		newCase("open-breaker", s.Quorum, s.New, s.Succeeds),
	},
	"message stays until its dead letter is stored": {
		newCase("no-poison-queue", s.Classic, s.ByRequeuer, s.Fails),
	},
	"two tables": {
		newCase("two-tables", s.Quorum, s.New, s.Outage),
		newCase("two-tables", s.Kafka, s.ByRepair, s.Violates),
		newCase("two-tables", s.WatermillClassic, s.Duplicate, s.Succeeds),
	},
	"shards on RabbitMQ": {
		newCase("readme", s.OpenShards, s.ByRepair, s.Fails),
		newCase("plugin", s.OpenShards, s.ByRequeuer, s.Copies),
	},
}

// pairwise returns cases in which every two values meet, given enough set-ups. Each set-up gets every handler, and
// the brokers and messages rotate against the handlers from one set-up to the next.
func pairwise(setUps []setUp) (cases []s.Case) {
	for i, setUp := range setUps {
		for j, handler := range handlers {
			cases = append(cases, newCase(setUp.name, brokers[(j+i)%len(brokers)], messages[(j+2*i)%len(messages)], handler))
		}
	}
	return cases
}

// allCases returns the cases by the names of their subtests. The short form has one case for each variant.
func allCases() map[string]s.Case {
	all := map[string]s.Case{}
	for i, c := range pairwise(slices.Concat(mainSetUps, variants())) {
		setUp := i / len(handlers)
		if need.Long() || setUp < len(mainSetUps) || c.Handler == handlers[setUp%len(handlers)] {
			all["pair:"+c.String()] = c
		}
	}
	for name, cases := range namedCases {
		for _, c := range cases {
			delete(all, "pair:"+c.String())
			all["named:"+name+":"+c.String()] = c
		}
	}
	return all
}

func TestEveryPairOfValuesOccurs(t *testing.T) {
	for _, setUps := range [][]setUp{mainSetUps, slices.Concat(mainSetUps, variants())} {
		sizes := []int{len(setUps), len(brokers), len(messages), len(handlers)}
		for i := range sizes {
			for j := range i {
				pairs := map[[2]string]bool{}
				for _, c := range pairwise(setUps) {
					values := strings.Split(c.String(), ",")
					pairs[[2]string{values[i], values[j]}] = true
				}
				require.Len(t, pairs, sizes[i]*sizes[j])
			}
		}
	}
}
