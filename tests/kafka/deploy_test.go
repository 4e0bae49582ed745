package kafka_test

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// Kafka keeps a group's leader until that member leaves. So sarama assigns the partitions during the deploy, and the
// library during the rollback.
func TestSideBySideWithSaramaInADeployAndARollback(t *testing.T) {
	onBothClients(t, func(t *testing.T, config broker.Config) {
		quick := map[bool]string{false: "sticky", true: "roundrobin"}[config.WatermillClients]
		for _, strategy := range []sarama.BalanceStrategy{
			sarama.NewBalanceStrategyRange(), sarama.NewBalanceStrategyRoundRobin(), sarama.NewBalanceStrategySticky(),
		} {
			if strategy.Name() != quick && !need.Long() {
				continue
			}
			t.Run(strategy.Name(), func(t *testing.T) {
				t.Parallel()
				d := newDeployment(t)
				perInstance := len(d.topics) // The library has a member for each topic, and sarama one for all.
				stopOld := d.startSarama(strategy)
				d.settle("before the deploy", 1)
				stopNew := d.startLibrary(config)
				require.Equal(t, strategy.Name(), d.settle("sarama leads", 1+perInstance))
				stopOld()
				preferred := map[bool]string{false: "cooperative-sticky", true: "range"}[config.WatermillClients]
				require.Equal(t, preferred, d.settle("deployed", perInstance))
				d.startSarama(strategy)
				require.Equal(t, strategy.Name(), d.settle("the library leads", 1+perInstance))
				stopNew()
				d.settle("rolled back", 1)
			})
		}
	})
}

// deployment is one consumer group on two topics. It is also the handler of its members on sarama.
type deployment struct {
	t         *testing.T
	config    kafkashard.Config
	topics    []string
	admin     *kgo.Client
	publisher *kafkashard.Publisher
	sent      []string

	mu      sync.Mutex
	handled map[string]bool // by payload
}

func newDeployment(t *testing.T) *deployment {
	d := &deployment{t: t, config: config(t), topics: []string{unique("a"), unique("b")}, handled: map[string]bool{}}
	d.publisher = publisher(t, d.config)
	var err error
	d.admin, err = kgo.NewClient(kgo.SeedBrokers(d.config.Brokers...))
	require.NoError(t, err)
	t.Cleanup(d.admin.Close)
	d.send()
	return d
}

// send publishes events of enough entities to reach every partition.
func (d *deployment) send() {
	for _, topic := range d.topics {
		var batch []*message.Message
		for entity := range 16 {
			batch = append(batch, event(strconv.Itoa(entity), unique("event")))
		}
		require.NoError(d.t, d.publisher.Publish(topic, batch...))
		d.sent = append(d.sent, payloads(batch)...)
	}
}

func (d *deployment) handle(payload []byte) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.handled[string(payload)] = true
}

func (d *deployment) isMissing(payload string) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return !d.handled[payload]
}

func (*deployment) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (*deployment) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (d *deployment) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for record := range claim.Messages() {
		d.handle(record.Value)
		session.MarkMessage(record, "")
	}
	return nil
}

func rebalanceQuickly(settings *sarama.Config) {
	settings.Consumer.Group.Heartbeat.Interval, settings.Consumer.MaxWaitTime = 200*time.Millisecond, 100*time.Millisecond
	settings.Consumer.Group.Rebalance.Retry.Backoff, settings.Metadata.Full = 100*time.Millisecond, false
}

func (d *deployment) startSarama(strategy sarama.BalanceStrategy) (stop func()) {
	settings := sarama.NewConfig()
	rebalanceQuickly(settings)
	settings.Consumer.Offsets.Initial = sarama.OffsetOldest
	settings.Consumer.Group.Rebalance.GroupStrategies = []sarama.BalanceStrategy{strategy}
	group := brokers.Open(sarama.NewConsumerGroup(d.config.Brokers, d.config.Group, settings))(d.t)
	stopConsuming := async.Background(d.t.Context(), func(ctx context.Context) {
		for more := true; more; more = async.Pause(ctx, 10*time.Millisecond) {
			if err := group.Consume(ctx, d.topics, d); err != nil {
				d.t.Log("sarama:", err)
				async.Pause(ctx, time.Second)
			}
		}
	})
	stop = sync.OnceFunc(func() {
		stopConsuming()
		assert.NoError(d.t, group.Close())
	})
	d.t.Cleanup(stop)
	return stop
}

// startLibrary returns when the new instance is ready, as a rolling deploy would wait for.
func (d *deployment) startLibrary(config broker.Config) (stop func()) {
	config.Group, config.WatermillKafka = d.config.Group, rebalanceQuickly
	config.Kafka = func(c *kafkashard.Config) { c.Options = append(c.Options, d.config.Options...) }
	publisher, subscriber, err := broker.Open("kafka://"+strings.Join(d.config.Brokers, ","), config, nil)
	brokers.Open(publisher, err)(d.t)
	var reading sync.WaitGroup
	stop = func() {
		assert.NoError(d.t, subscriber.Close())
		reading.Wait()
	}
	d.t.Cleanup(stop)
	for _, topic := range d.topics {
		messages, err := subscriber.Subscribe(d.t.Context(), topic)
		require.NoError(d.t, err)
		reading.Go(func() {
			for msg := range messages {
				d.handle(msg.Payload)
				msg.Ack()
			}
		})
		d.send()
	}
	isReady := func(t *assert.CollectT) { assert.NoError(t, subscriber.Ready(d.t.Context())) }
	require.EventuallyWithT(d.t, isReady, 2*patience, 50*time.Millisecond)
	return stop
}

// settle keeps publishing until the group is balanced, and waits until all events are handled. It returns the strategy.
func (d *deployment) settle(step string, members int) string {
	d.t.Helper()
	for deadline := time.Now().Add(2 * patience); ; time.Sleep(100 * time.Millisecond) {
		strategy, err := d.checkOwners(members)
		d.send()
		if err != nil {
			require.True(d.t, time.Now().Before(deadline), "%s: %v", step, err)
			continue
		}
		require.Eventually(d.t, func() bool { return !slices.ContainsFunc(d.sent, d.isMissing) },
			2*patience, 10*time.Millisecond, "%s: events are lost", step)
		return strategy
	}
}

// checkOwners returns an error until each member has a partition and each partition an owner. Two owners fail the test.
func (d *deployment) checkOwners(members int) (strategy string, err error) {
	request := kmsg.NewPtrDescribeGroupsRequest()
	request.Groups = []string{d.config.Group}
	response, err := request.RequestWith(d.t.Context(), d.admin)
	if err != nil {
		return "", err
	}
	group := response.Groups[0]
	if group.State != "Stable" || len(group.Members) != members {
		return "", fmt.Errorf("the group is %s with %d members", group.State, len(group.Members))
	}
	owned, owners := map[string]bool{}, map[string]bool{}
	for _, member := range group.Members {
		assigned, _ := kgo.ParseConsumerSyncAssignment(member.MemberAssignment) // An idle member may have no bytes.
		for topic, partitions := range assigned {
			for _, number := range partitions {
				partition := fmt.Sprint(topic, "/", number)
				require.False(d.t, owned[partition], "%s has two owners", partition)
				owned[partition], owners[member.MemberID] = true, true
			}
		}
	}
	if len(owned) != len(d.topics)*d.config.Shards || len(owners) != members {
		return "", fmt.Errorf("%d of %d members own %d partitions", len(owners), members, len(owned))
	}
	return group.Protocol, nil
}
