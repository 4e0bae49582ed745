package examples_test

import (
	"strconv"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
)

// shardPublisher declares the program's queues for topic, and returns a publisher.
func (p *program) shardPublisher(topic string) message.Publisher {
	p.Helper()
	config := amqpshard.Config{URLs: []string{p.url}, Group: "shop"}
	testdb.NoError(p, must(amqpshard.NewSubscriber(config, nil))(p).SubscribeInitialize(topic))
	return must(amqpshard.NewPublisher(config, nil))(p)
}

func TestConcurrency(t *testing.T) {
	t.Parallel()
	p := start(t, "concurrency")
	p.writeHistory(p.shardPublisher("orders"))
}

// Of eleven sales, each sent twice, ten find an apple.
func TestBatch(t *testing.T) {
	t.Parallel()
	p := start(t, "batch")
	pub := p.shardPublisher("sales")
	t.Cleanup(func() { _ = pub.Close() })
	var sales []*message.Message
	for i := range 22 {
		sales = append(sales, event(strconv.Itoa(i/2), "apple", ordering.PartitionKeyMetadata, "apple"))
	}
	p.publish(pub, "sales", sales...)
	p.await("10", "SELECT string_agg(message_key, ' ') FROM held_messages")
	p.await("0", "SELECT quantity FROM stock")
}

func TestBatchHoldsOnlyTheSaleOfAnUnknownProduct(t *testing.T) {
	t.Parallel()
	p := prepare(t, "batch")
	pub := p.shardPublisher("sales")
	t.Cleanup(func() { _ = pub.Close() })
	for i, product := range []string{"apple", "apple", "quince", "apple", "", "apple"} {
		p.publish(pub, "sales", event(strconv.Itoa(i), product, ordering.PartitionKeyMetadata, "one shard"))
	}
	p.launch(build(t, "batch"), nil)
	p.await("2 4", "SELECT string_agg(message_key, ' ' ORDER BY message_key) FROM held_messages")
	p.await("6", "SELECT quantity FROM stock")
}
