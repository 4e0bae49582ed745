package examples_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

// buildREADME gives the program's topics and consumer group new names, because other tests share the Kafka server.
func buildREADME(t *testing.T) (binary, topic string) {
	topic, source := "orders-"+watermill.NewShortUUID(), filepath.Join(t.TempDir(), "main.go")
	ownNames := strings.NewReplacer(`"orders`, `"`+topic, `"stock"`, `"`+topic+`"`)
	printed := string(must(os.ReadFile("readme/main.go"))(t))
	testdb.NoError(t, os.WriteFile(source, []byte(ownNames.Replace(printed)), 0o600))
	return compile(t, "readme", source), topic
}

func TestREADMEKeepsTheNewestStatus(t *testing.T) {
	t.Parallel()
	binary, topic := buildREADME(t)
	onEachBroker(t, "readme", func(p *program) { p.runREADME(binary, topic) })
}

func TestREADMEsProducerRefusesAddedPartitions(t *testing.T) {
	t.Parallel()
	brokers := testdb.Server(t, "TEST_KAFKA_BROKERS")
	binary, topic := buildREADME(t)
	p := &program{T: t, url: "kafka://" + brokers}
	log, err := p.produce(binary)
	require.NoError(t, err, "%s", log)

	admin := must(sarama.NewClusterAdmin(strings.Split(brokers, ","), nil))(t)
	t.Cleanup(func() { _, _ = admin.DeleteTopic(topic), admin.Close() })
	require.NoError(t, admin.CreatePartitions(topic, 12, nil, false))
	wait.Until(t, "the added partitions", func() bool {
		topics, err := admin.DescribeTopics([]string{topic})
		return err == nil && len(topics[0].Partitions) == 12
	})
	log, err = p.produce(binary)
	require.Error(t, err, "the producer has published")
	require.Contains(t, string(log), ordering.ErrShards.Error())
}

func (p *program) produce(binary string) (log []byte, err error) {
	producer := exec.CommandContext(p.Context(), binary, "-produce")
	producer.Env = append(os.Environ(), "BROKER_URL="+p.url)
	return producer.CombinedOutput()
}

func (p *program) runREADME(binary, topic string) {
	producerLog, err := p.produce(binary) // before the service has ever run
	if err != nil {
		p.Fatalf("the producer ends with %v\n%s", err, producerLog)
	}
	var service *process
	p.Cleanup(func() { // It runs after the service's shutdown.
		log := string(producerLog) + service.log.String()
		if stale := strings.Count(log, "Event is stale and is dropped"); stale != 1 {
			p.Errorf("%d events are stale, want only the producer's late one:\n%s", stale, log)
		}
		for _, line := range regexp.MustCompile(`.* (WARN|ERROR) .*`).FindAllString(log, -1) {
			if !strings.Contains(line, "message_uuid=bad") {
				p.Errorf("the log warns: %s", line)
			}
		}
	})
	service = p.launch(binary, []string{"BROKER_URL=" + p.url})
	p.await("paid", "SELECT status FROM orders")

	config := broker.Config{Group: topic + "-test", Key: ordering.FromMetadata("order_id")}
	publisher, subscriber, err := broker.Open(p.url, config, nil)
	testdb.NoError(p, err)
	p.Cleanup(func() { _, _ = publisher.Close(), subscriber.Close() })
	deadLetters := p.readDeadLetters(subscriber, topic+".stock.poison")
	bad := event("e4", "no version", "order_id", "7")
	bad.UUID = "bad"
	p.publish(publisher, topic,
		event("e3", `{"ID":"7","Status":"shipped"}`, "order_id", "7", "version", "3"),
		event("e2", `{"ID":"7","Status":"paid"}`, "order_id", "7", "version", "2"), // a duplicate
		bad)
	if got := receive(p.T, deadLetters); got.UUID != bad.UUID {
		p.Errorf("the poison queue has %q with %v", got.Payload, got.Metadata)
	}
	p.await("shipped", "SELECT status FROM orders")
}
