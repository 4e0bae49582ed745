package kafkashard

import (
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// largeLetters sends a dead letter or a requeue again after it was refused for its size.
//
// Clients apply their size limit before compression, and brokers after it. So a subscriber can receive a record that
// its own publisher refuses, and that record could not be poisoned after a failure, which would stop its partition.
// Raising the publisher's limit is no remedy, because ordinary batches would then outgrow their topics' limits. These
// records therefore get clients of their own, which have no limit and send one record at a time.
//
// The first client uses gzip, because the record's producer may have compressed it better than the publisher does, and
// because older consumers cannot read zstd. The second keeps the publisher's codec, for brokers that refuse gzip.
type largeLetters[Client any] struct {
	connect func(withGzip bool) (Client, error)

	mu      sync.Mutex      // held while a record is sent
	clients map[bool]Client // by withGzip; each is connected when it is first needed
}

// resend returns nil if the brokers have stored the record, and otherwise the last failure.
func (l *largeLetters[Client]) resend(
	failed *ordering.PublishError, send func(Client) *ordering.PublishError,
) *ordering.PublishError {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.clients == nil {
		l.clients = map[bool]Client{}
	}
	for _, withGzip := range []bool{true, false} {
		if _, isConnected := l.clients[withGzip]; !isConnected {
			client, err := l.connect(withGzip)
			if err != nil {
				failed.Err = fmt.Errorf("%w; connect a client for large records: %w", failed.Err, err)
				return failed
			}
			l.clients[withGzip] = client
		}
		if failed = send(l.clients[withGzip]); failed == nil || len(failed.Refused) == 0 {
			break
		}
	}
	if refusal := sizeRefusal(failed); refusal != nil {
		refusal.clientLimit = ""
	}
	return failed
}

// tooLargeError adds the remedy to the refusal of a record. Kafka limits whole batches, and refuses each record of a
// batch with the same code, so the text covers both an oversized record and an oversized batch.
type tooLargeError struct {
	refusal     error
	clientLimit string // the name of the client's setting, or "" if only the topic's limit applies
	batchLimit  string // the setting that limits a topic's batches
}

func (e *tooLargeError) Error() string {
	limits := "the topic's max.message.bytes above its size as sent"
	if e.clientLimit != "" {
		limits = e.clientLimit + " above the record's uncompressed size, and " + limits +
			"; but if the record is small, its batch was too large: lower " + e.batchLimit + " to max.message.bytes"
	}
	return fmt.Sprintf("%v: raise %s: %v", ordering.ErrInvalidMessage, limits, e.refusal)
}

func (e *tooLargeError) Unwrap() []error { return []error{ordering.ErrInvalidMessage, e.refusal} }

// sizeRefusal returns the cause of failed if that is a refusal for size, and otherwise nil. Failed may be nil.
func sizeRefusal(failed *ordering.PublishError) *tooLargeError {
	if failed == nil {
		return nil
	}
	refusal, _ := errors.AsType[*tooLargeError](failed)
	return refusal
}

// mayBeTooLarge reports whether a dead letter is large enough to be sent on its own. [largeLetters] can only resend a
// record that was sent alone.
func mayBeTooLarge(record *kgo.Record) bool { return recordSize(record) > 64<<10 }

// resendIfLarge resends a single dead letter or requeue through [largeLetters] if failed says that it was too large.
// Otherwise it returns failed, which may be nil.
func (p *Publisher) resendIfLarge(
	ctx context.Context, topic string, records []*kgo.Record, failed *ordering.PublishError,
) *ordering.PublishError {
	if sizeRefusal(failed) == nil || len(records) > 1 || !takesAnyShards(ctx) {
		return failed
	}
	return p.large.resend(failed, func(large *producer) *ordering.PublishError {
		return p.sendAndRepair(ctx, large, topic, records)
	})
}

func (p *Publisher) connectForLargeLetters(withGzip bool) (*producer, error) {
	config := p.config
	// A second client with the same transactional id would fence the publisher, and one record needs no transaction.
	config.Group, config.TransactionalID = "", ""
	requestLimit, _ := p.producer.client().OptValue(kgo.BrokerMaxWriteBytes).(int32)
	config.Options = append(slices.Clip(config.Options), kgo.ProducerBatchMaxBytes(requestLimit), kgo.MaxBufferedBytes(0))
	if withGzip {
		codec := kgo.GzipCompression().WithLevel(gzip.BestCompression)
		config.Options = append(config.Options, kgo.ProducerBatchCompression(codec))
	}
	return connectProducer(config, &p.shards)
}

// resendIfLarge resends a dead letter or requeue through [largeLetters] if failed says that it was too large. Otherwise
// it returns failed, which may be nil.
func (p *WatermillPublisher) resendIfLarge(
	topic string, msg *message.Message, failed *ordering.PublishError,
) *ordering.PublishError {
	// A transactional publisher cannot resend, because a second client with its transactional id would fence it.
	isTransactional := p.config.OverwriteSaramaConfig.Producer.Transaction.ID != ""
	if sizeRefusal(failed) == nil || isTransactional || envelope.PurposeOf(topic, msg) == envelope.NewMessage {
		return failed
	}
	return p.large.resend(failed, func(large *kafka.Publisher) *ordering.PublishError { return p.send(large, topic, msg) })
}

func (p *WatermillPublisher) connectForLargeLetters(withGzip bool) (*kafka.Publisher, error) {
	config, settings := p.config, *p.config.OverwriteSaramaConfig
	settings.Producer.MaxMessageBytes, settings.Producer.TopicMaxMessageBytes = int(sarama.MaxRequestSize)-1, nil
	if withGzip {
		settings.Producer.Compression, settings.Producer.CompressionLevel = sarama.CompressionGZIP, gzip.BestCompression
	}
	config.OverwriteSaramaConfig = &settings
	return connectOnSarama(config, p.logger)
}
