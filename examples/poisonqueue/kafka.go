package poisonqueue

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"

	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// Kafka is a poison topic. Its messages are the records from a consumer group's offsets on.
//
// Kafka cannot remove one record. So before the offset passes a record that is to stay, that record is copied to the end
// of its partition. [List] writes nothing.
type Kafka struct {
	Brokers []string
	Topic   string

	// Group keeps the offsets. Always use the same one, and use it for nothing else.
	Group string

	// Config is optional, and has settings such as TLS and SASL.
	Config *sarama.Config

	// Unmarshaler is needed only if the service has one with a format of its own.
	Unmarshaler kafka.Unmarshaler
}

// kafkaVisit has the clients of one call.
type kafkaVisit struct {
	Kafka
	client   sarama.Client
	admin    sarama.ClusterAdmin
	consumer sarama.Consumer
	producer sarama.SyncProducer
}

// span is the records of a partition from start up to, but not including, end.
type span struct {
	partition  int32
	start, end int64
}

func (k Kafka) visit(ctx context.Context, take taker) error {
	if k.Topic == "" || k.Group == "" {
		return errors.New("set Kafka.Topic and Kafka.Group")
	}
	if k.Unmarshaler == nil {
		k.Unmarshaler = kafkashard.Marshaler{}
	}
	client, err := sarama.NewClient(k.Brokers, k.config())
	if err != nil {
		return err
	}
	defer func() { _ = client.Close() }()
	v := kafkaVisit{Kafka: k, client: client}
	if v.admin, err = sarama.NewClusterAdminFromClient(client); err != nil {
		return err
	}
	if v.consumer, err = sarama.NewConsumerFromClient(client); err != nil {
		return err
	}
	if v.producer, err = sarama.NewSyncProducerFromClient(client); err != nil {
		return err
	}
	defer func() { _ = v.producer.Close() }()
	spans, err := v.spans()
	if err != nil {
		return fmt.Errorf("topic %q: %w", k.Topic, err)
	}
	for _, s := range spans {
		if err := v.visitSpan(ctx, s, take); err != nil {
			return fmt.Errorf("topic %q, partition %d: %w", k.Topic, s.partition, err)
		}
	}
	return nil
}

func (k Kafka) config() *sarama.Config {
	config := sarama.NewConfig()
	if k.Config != nil {
		*config = *k.Config
	}
	config.Metadata.AllowAutoTopicCreation = false
	config.Consumer.MaxWaitTime = 100 * time.Millisecond // Each partition ends with a fetch that finds nothing.
	config.Producer.RequiredAcks, config.Producer.Return.Successes = sarama.WaitForAll, true
	config.Producer.Partitioner = sarama.NewManualPartitioner
	return config
}

// spans returns the present messages.
func (v kafkaVisit) spans() ([]span, error) {
	groups, err := v.admin.DescribeConsumerGroups([]string{v.Group})
	if err != nil {
		return nil, err
	}
	if len(groups) > 0 && len(groups[0].Members) > 0 { // Kafka would refuse the offset of a message that is requeued.
		return nil, fmt.Errorf("consumer group %q has a consumer: set Kafka.Group to one that is not in use", v.Group)
	}
	partitions, err := v.client.Partitions(v.Topic)
	if err != nil {
		return nil, err
	}
	offsets, err := v.admin.ListConsumerGroupOffsets(v.Group, map[string][]int32{v.Topic: partitions})
	if err != nil {
		return nil, err
	}
	var spans []span
	for _, partition := range partitions {
		start, startErr := v.client.GetOffset(v.Topic, partition, sarama.OffsetOldest)
		end, endErr := v.client.GetOffset(v.Topic, partition, sarama.OffsetNewest)
		committed := offsets.GetBlock(v.Topic, partition)
		if committed == nil {
			return nil, sarama.ErrIncompleteResponse
		}
		if err := errors.Join(startErr, endErr, errorOf(committed.Err)); err != nil {
			return nil, err
		}
		if start = max(start, committed.Offset); start < end {
			spans = append(spans, span{partition: partition, start: start, end: end})
		}
	}
	return spans, nil
}

func (v kafkaVisit) visitSpan(ctx context.Context, s span, take taker) error {
	records, err := v.consumer.ConsumePartition(v.Topic, s.partition, s.start)
	if err != nil {
		return err
	}
	defer func() { _ = records.Close() }()
	var staying []*sarama.ConsumerMessage // Those that the offset has not passed.
	hasCopied := false
	for next := s.start; next < s.end; {
		var record *sarama.ConsumerMessage
		select {
		case record = <-records.Messages():
		case <-time.After(patience):
		}
		if record == nil {
			return fmt.Errorf("no record has arrived from offset %d on: try again", next)
		}
		next = record.Offset + 1
		taken, err := v.offer(ctx, *record, take)
		if err != nil {
			return err
		}
		if !taken {
			staying = append(staying, record)
		}
		if taken || hasCopied { // Once one record is copied, the later ones follow it to keep their order.
			if err := v.pass(s.partition, staying, next); err != nil {
				return err
			}
			staying, hasCopied = nil, hasCopied || len(staying) > 0
		}
	}
	return nil
}

func (v kafkaVisit) offer(ctx context.Context, record sarama.ConsumerMessage, take taker) (taken bool, err error) {
	record.Value = bytes.Clone(record.Value) // A message that stays must not change.
	msg, err := v.Unmarshaler.Unmarshal(&record)
	if err := errors.Join(err, ctx.Err()); err != nil {
		return false, err
	}
	return take(msg)
}

// pass copies the staying records to the end of their partition, and then commits the offset.
func (v kafkaVisit) pass(partition int32, staying []*sarama.ConsumerMessage, offset int64) error {
	for _, record := range staying {
		copied := &sarama.ProducerMessage{
			Topic: v.Topic, Partition: partition, Key: sarama.ByteEncoder(record.Key), Value: sarama.ByteEncoder(record.Value),
		}
		for _, header := range record.Headers {
			copied.Headers = append(copied.Headers, *header)
		}
		if _, _, err := v.producer.SendMessage(copied); err != nil {
			return err
		}
	}
	offsets := map[string]map[int32]sarama.OffsetAndMetadata{v.Topic: {partition: {Offset: offset, LeaderEpoch: -1}}}
	response, err := v.admin.AlterConsumerGroupOffsets(v.Group, offsets, nil)
	if err != nil {
		return err
	}
	return errorOf(response.Errors[v.Topic][partition])
}

func errorOf(code sarama.KError) error {
	if code == sarama.ErrNoError {
		return nil
	}
	return code
}
