// Package workload defines the messages and settings that the benchmarks share with the service that they measure.
package workload

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
)

// Entities is the number of entities in a [Stream].
const Entities = 10_000

// Mode is what the service does.
type Mode string

// The modes that consume. They run until the process is killed.
const (
	Plugin  Mode = "plugin"  // Deduplicate, read with kafkashard or amqpshard.
	Plain   Mode = "plain"   // One unprotected transaction per message, read with Watermill's own subscriber.
	Ceiling Mode = "ceiling" // Hand-written deduplication, without a broker or a Router.

	Middleware  Mode = "middleware"   // NewDeduplication, read with Watermill's own subscriber.
	HandWritten Mode = "hand-written" // The handler inserts the key itself, read with Watermill's own subscriber.

	// These have all three middlewares and a Timeout, and read Kafka with Watermill's own subscriber.
	FailureHandling Mode = "failure handling"  // NewFailureHandling comes first.
	WatermillsRetry Mode = "watermill's retry" // Watermill's PoisonQueue and Retry come first.

	// Readme is the README's middlewares on the clients of broker.Open.
	Readme Mode = "readme"

	// CQRS is the handlers of Config.Layout, on the clients of broker.Open.
	CQRS Mode = "cqrs"

	// Workers is HandWritten without Watermill: Concurrency workers share the entities that the client has read.
	Workers Mode = "workers"

	// BatchConsumer reads Kafka without Watermill, in batches of Groups. With RejectStale it writes keys and versions.
	BatchConsumer Mode = "batch consumer"
)

// The modes that consume a [Load] with the clients of broker.Open. They print the healthy events a second, once Size of
// them are handled or Limit has passed.
const (
	LoadOnMiddlewares Mode = "load on middlewares" // Failure handling, Timeout, partitioning and deduplication.
	LoadOnPlugin      Mode = "load on plugin"      // Deduplicate with KeepOrder.
)

// The modes that measure the outbox. They print one number.
const (
	OutboxThroughput Mode = "outbox throughput" // Outputs a second, for a backlog of Size.
	OutboxRefused    Mode = "outbox refused"    // Seconds until an output behind Size refused ones is published.
	OutboxLatency    Mode = "outbox latency"    // The median of Size times from commit to publish, in milliseconds.
	OutboxRowsRead   Mode = "outbox rows read"  // Rows read a second, with Size outputs behind a refused one.
)

// Producer is the mode that only waits for [CommandPublish].
const Producer Mode = "producer"

// Effect is a kind of call through the ledger.
type Effect string

// The effects, named after their constructors.
const (
	RetryWithKey Effect = "retry-with-key"
	AskOperator  Effect = "ask-operator"
)

// Config is the service's argument, in JSON.
type Config struct {
	Mode     Mode
	Baseline bool // Run the build that uses the last release.

	MariaDB bool
	DSN     string
	Topic   Topic
	Group   string

	Distance  time.Duration // What each round trip to the database takes in addition.
	Pipelined bool          // Open PostgreSQL through pgxstore's connector.
	PoolSize  int           // With 0, the pool has more connections than the handlers need.

	LevelInDSN   bool // MariaDB's DSN sets read committed, in place of the server's default.
	LockTimeout  bool // PostgreSQL's DSN has a lock_timeout.
	Commented    bool // Each message's statement ends with another comment, as a tracer adds it.
	UpperCaseIDs bool // The messages' UUIDs are in upper case.
	StringIDs    bool // The messages' ids are random texts instead of UUIDs, and their entities have an [EntityPrefix].

	EventBytes int // The payloads of incoming events are padded to about this size.
	Statements int // The handler follows its upsert with inserts, up to this many statements. It needs PostgreSQL.

	// Output makes the handler of the modes Readme and Workers store a message in an outbox, whose publisher discards it.
	// For Turn, an event is done once its output is published.
	Output bool

	// WatermillClients reads with a config of watermill-kafka or watermill-amqp, the latter from one queue. In the mode
	// Producer, it publishes to that queue with amqpshard.NewWatermillPublisher, whose config has ConfirmDelivery.
	WatermillClients, ConfirmDelivery bool

	Groups      int
	Concurrency int
	Batch       bool
	Chained     bool
	KeepOrder   bool
	RejectStale bool // In the mode Middleware it also adds NewPartitioning.
	OwnVersion  bool // In the mode HandWritten, the handler's own UPDATE checks the version.

	SeparateStale bool // In the mode FailureHandling, NewStaleRejection takes the place of the option RejectStale.
	Telemetry     bool // In the mode Readme, the failure handling and the deduplication record metrics for Prometheus.
	JoinDB        bool // In the mode Readme, the handler writes through middleware.JoinDB instead of middleware.Tx.
	PGXPool       bool // The store is on a pgxpool. In the mode Readme, the handler writes through pgxstore.Tx.
	PoolHook      bool // With PGXPool, the pool has a hook that pings each connection that is taken.
	JoinPool      bool // With PGXPool, the handler writes through pgxstore.JoinPool instead.
	Step          bool // With JoinDB or PGXPool, the write has a transaction of its own, which becomes a savepoint.

	// ForGroup is the number of handlers in the mode Readme that each get their subscriber from ForGroup. With 0, there
	// is one handler, on the subscriber of Open.
	ForGroup int

	Layout Layout // Of the mode CQRS.
	Ledger Effect // In the mode Readme, the handler first makes this call, if any.

	// OnlySales skips the events that are no [SaleType]: with the types of ForGroup, or else with a middleware.
	OnlySales bool

	// GORMWrites is the number of writes that the handler makes with GORM, or 0 for a handler without GORM. In the mode
	// Readme, GORM is opened on middleware.JoinDB. In the mode Workers, each worker passes GORM's transaction on.
	GORMWrites             int
	SkipDefaultTransaction bool // GORM's option of that name.

	Wait         time.Duration // What the handler waits in its transaction.
	Permanent    bool          // Bad messages fail with a Permanent error instead of an opaque one.
	Broken       bool          // All messages fail until [CommandRetry].
	PrintLatency bool          // Print the milliseconds from publish to commit for each message.

	Replayed int // Print the rate at which this many messages were handled, since duplicates have no effect to count.
	Turn     int // Print the number of handled or skipped messages whenever it is a multiple of this.

	// PayloadBytes is the size of the payloads that the mode Producer publishes, if they are not to be sales. In the mode
	// Plugin, it makes the handler return an output of that size, which its publisher discards.
	PayloadBytes int

	Size  int
	Limit time.Duration // Of OutboxRefused, a Load and CommandPublish.
}

// Payload returns a text of Config.PayloadBytes.
func (c Config) Payload() []byte {
	const field = `"quantity":1,`
	return []byte(strings.Repeat(field, c.PayloadBytes/len(field)+1)[:c.PayloadBytes])
}

// JournalRows returns how many rows the handler inserts into the table journal for each event.
func (c Config) JournalRows() int { return max(c.GORMWrites, c.Statements, 1) - 1 }

// EntityPrefix returns what precedes the number of an entity in its id.
func (c Config) EntityPrefix() string {
	if c.StringIDs {
		return "tenants/acme-europe/customers/orders/"
	}
	return ""
}

// Reshape gives a sale's message the ids and the size that the config asks for.
func (c Config) Reshape(msg *message.Message) {
	if c.UpperCaseIDs {
		msg.UUID = strings.ToUpper(msg.UUID)
	}
	if c.StringIDs {
		msg.UUID, msg.Metadata["entity"] = "evt_"+watermill.NewShortUUID(), c.EntityPrefix()+msg.Metadata["entity"]
	}
	if c.EventBytes > 0 {
		const line = `{"sku":"A-1042","title":"Espresso cup","quantity":1,"cents":1250},`
		msg.Payload = fmt.Appendf(nil, `{"lines":[%s{}],%s`, strings.Repeat(line, c.EventBytes/len(line)), msg.Payload[1:])
	}
}

// Topic is a topic on Kafka, or on RabbitMQ if AMQP is set.
type Topic struct {
	Kafka  []string
	AMQP   string
	Name   string
	Shards int
}

// AMQPGroup is the consumer group on RabbitMQ, where each run has a topic of its own.
const AMQPGroup = "stock"

// OwnerGroup is broker.Config.Group in a service whose handlers use ForGroup.
const OwnerGroup = "shop"

// Numbered returns the name or consumer group of one of several handlers. The first one has no number.
func Numbered(name string, handler int) string {
	if handler == 0 {
		return name
	}
	return name + strconv.Itoa(handler)
}

// URL returns the argument for broker.Open.
func (t Topic) URL() string { return cmp.Or(t.AMQP, "kafka://"+strings.Join(t.Kafka, ",")) }

// QueueConfig returns a config of watermill-amqp that reads the topic's first queue.
func (t Topic) QueueConfig() amqp.Config {
	config := amqp.NewDurableQueueConfig(t.AMQP)
	config.Queue.GenerateName = amqp.GenerateQueueNameConstant(t.Queue(0))
	return config
}

// Poison returns the name of the poison topic.
func (t Topic) Poison() string { return t.Name + ".poison" }

// Queue returns the name of a shard's queue on RabbitMQ.
func (t Topic) Queue(shard int) string { return fmt.Sprintf("%s.%s.%03d", t.Name, AMQPGroup, shard) }

// Commands are lines on a consuming service's standard input. It answers each with a number.
const (
	CommandHeap  = "heap"  // The live heap in MiB.
	CommandRetry = "retry" // Fix the handler and retry all held messages.

	CommandPublish = "publish" // The rate at which Concurrency goroutines publish, until Limit has passed.

	CommandCPU         = "cpu"         // The processor time so far, in microseconds.
	CommandAllocations = "allocations" // Their number so far.
	CommandProfile     = "profile"     // Followed by a path: write profiles of the next two seconds.

	CommandGoroutines  = "goroutines"  // Their present number.
	CommandConnections = "connections" // The open connections to the broker.
	CommandRoundTrips  = "round-trips" // Those to the database so far. They are counted only with a Distance.
)

// TypeField is the metadata that has an event's type, as in cqrs. SaleType is that of a [Sale] among other events.
const (
	TypeField = "name"
	SaleType  = "Sale"
)

// Sale is a message's payload. The versions of an entity count up from 1, so its row shows any loss, duplicate or
// reordering.
type Sale struct {
	Entity  int64 `json:"entity"`
	Version int64 `json:"version"`
	Bad     bool  `json:"bad,omitempty"`
}

// Message returns the sale as a new message.
func (s Sale) Message() *message.Message {
	payload, _ := json.Marshal(s) // Numbers can always be encoded.
	msg := message.NewMessage(watermill.NewUUID(), payload)
	msg.Metadata = message.Metadata{"entity": strconv.FormatInt(s.Entity, 10), "version": strconv.FormatInt(s.Version, 10)}
	return msg
}

// Stream generates the same sequence of sales in every run. The zero value has uniform keys and no faults.
type Stream struct {
	Zipf       bool    // With exponent 1, which gives the first entity about a tenth of the messages.
	Bad        float64 // The share of additional bad messages. Each has an entity of its own.
	Duplicates float64 // The share of additional duplicates, of any of the last 5,000 messages.

	random   *rand.Rand
	versions [Entities + 1]int64
	count    int64
}

// Next returns n healthy messages, with the faulty ones in between.
func (s *Stream) Next(n int) []*message.Message {
	if s.random == nil {
		s.random = rand.New(rand.NewPCG(1, 2))
	}
	zipf := rand.NewZipf(s.random, 1.0001, 1, Entities-1)
	var messages []*message.Message
	for range n {
		entity := 1 + s.random.Int64N(Entities)
		if s.Zipf {
			entity = 1 + int64(zipf.Uint64())
		}
		s.count++
		s.versions[entity]++
		messages = append(messages, Sale{Entity: entity, Version: s.versions[entity]}.Message())
		if s.random.Float64() < s.Duplicates {
			messages = append(messages, messages[max(0, len(messages)-1-s.random.IntN(5000))].Copy())
		}
		if s.random.Float64() < s.Bad {
			messages = append(messages, Sale{Entity: Entities + s.count, Version: 1, Bad: true}.Message())
		}
	}
	return messages
}

// HottestShare returns the busiest entity's share of the healthy messages so far.
func (s *Stream) HottestShare() float64 { return float64(slices.Max(s.versions[:])) / float64(s.count) }
