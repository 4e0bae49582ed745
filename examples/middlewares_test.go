package examples_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

// One binary gets the same duplicates and stale events on both brokers, as middlewares and as the plugin. Two instances
// share the work, and each is killed once.
func TestMiddlewaresAndPluginGiveTheSameResultOnBothBrokers(t *testing.T) {
	t.Parallel()
	binary := build(t, "middlewares")
	for _, brokerName := range []string{"rabbitmq", "kafka"} {
		for _, mode := range []string{"middlewares", "plugin"} {
			t.Run(brokerName+" "+mode, func(t *testing.T) {
				t.Parallel()
				p := prepare(t, "middlewares")
				if brokerName == "kafka" {
					p.url = "kafka://" + testdb.Server(t, "TEST_KAFKA_BROKERS")
				}
				p.keepStatuses(binary, mode == "plugin")
			})
		}
	}
}

func (p *program) keepStatuses(binary string, usePlugin bool) {
	topic := "statuses-" + watermill.NewShortUUID()
	publisher, _, err := broker.Open(p.url, broker.Config{
		WatermillClients: true, Key: ordering.FromMetadata("order_id"), Topics: map[string][]string{topic: {topic}},
	}, nil)
	if err != nil {
		p.Fatal(err)
	}
	p.Cleanup(func() { _ = publisher.Close() })
	launch := func() *process {
		return p.launch(binary, []string{"BROKER_URL=" + p.url}, "-topic", topic, "-plugin="+strconv.FormatBool(usePlugin))
	}

	instances, traffic := []*process{launch(), launch()}, newStatusTraffic()
	for i := range instances {
		// A lock on the table keeps the handlers in their transactions, so that the kill interrupts some.
		p.publish(publisher, topic, traffic.next()...)
		p.await(traffic.want(), selectStatuses)
		lock := must(p.db.BeginTx(p.Context(), nil))(p)
		must(lock.ExecContext(p.Context(), "LOCK TABLE statuses"))(p)
		p.publish(publisher, topic, traffic.next()...)
		p.await("true", "SELECT COUNT(*) > 0 FROM pg_locks WHERE relation = 'statuses'::regclass AND NOT granted")
		instances[i].kill()
		if err := lock.Rollback(); err != nil {
			p.Fatal(err)
		}
		instances[i] = launch()
	}
	p.publish(publisher, topic, traffic.next()...)
	p.await(traffic.want(), selectStatuses)
	for _, instance := range instances { // The last one may not handle signals yet.
		instance.kill()
	}
	p.Logf("%d messages had %d effects", traffic.sent, len(strings.Fields(traffic.want())))
}

const selectStatuses = `SELECT string_agg(order_id || '/' || status, ' ' ORDER BY order_id COLLATE "C", number) FROM statuses`

// statusTraffic makes the same events in every run, and knows which of them must have an effect.
type statusTraffic struct {
	random  *rand.Rand
	version int
	sent    int
	applied map[string][]int
}

func newStatusTraffic() *statusTraffic {
	return &statusTraffic{random: rand.New(rand.NewPCG(1, 2)), applied: map[string][]int{}}
}

const statusOrders = 16

// next returns four more versions of each order. The first three are shuffled, and some are sent twice.
func (s *statusTraffic) next() (messages []*message.Message) {
	for order := range statusOrders {
		id := fmt.Sprintf("%02d", order)
		steps := s.random.Perm(3)
		for _, step := range append(steps, steps[s.random.IntN(3)], 3) {
			version := s.version + 1 + step
			text := strconv.Itoa(version)
			messages = append(messages, event(id+"/"+text, text, "order_id", id, "version", text))
			if len(s.applied[id]) == 0 || version > slices.Max(s.applied[id]) {
				s.applied[id] = append(s.applied[id], version)
			}
		}
	}
	s.version += 4
	s.sent += len(messages)
	return messages
}

// want returns the result of selectStatuses.
func (s *statusTraffic) want() string {
	var rows []string
	for order := range statusOrders {
		id := fmt.Sprintf("%02d", order)
		for _, version := range s.applied[id] {
			rows = append(rows, fmt.Sprint(id, "/", version))
		}
	}
	return strings.Join(rows, " ")
}
