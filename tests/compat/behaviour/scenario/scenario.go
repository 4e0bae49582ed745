// Package scenario is what the comparison of releases and its program say to each other.
package scenario

import (
	"fmt"
	"strings"
	"time"
)

// Case is one message's way through a service.
type Case struct {
	SetUp   string
	Broker  Broker
	Message Message
	Handler Handler
}

func (c Case) String() string {
	return fmt.Sprintf("%s,%s,%s,%s", c.SetUp, c.Broker, c.Message, c.Handler)
}

// Broker is a kind of queue, and the clients that use it.
type Broker string

// The first three are this library's constructors for Watermill's configs. Quorum and classic queues have a dead letter queue.
const (
	Kafka   Broker = "kafka"
	Quorum  Broker = "quorum"  // with a delivery limit
	Classic Broker = "classic" // with NoRequeueOnNack

	WatermillKafka   Broker = "watermill-kafka"
	WatermillQuorum  Broker = "watermill-quorum"
	WatermillClassic Broker = "watermill-classic"

	OpenKafka  Broker = "open-kafka"  // broker.Open
	OpenShards Broker = "open-shards" // broker.Open on RabbitMQ
)

// IsKafka reports whether the server is Kafka, and not RabbitMQ.
func (b Broker) IsKafka() bool { return strings.HasSuffix(string(b), "kafka") }

// IsQuorum reports whether the queue is a quorum queue with a delivery limit.
func (b Broker) IsQuorum() bool { return b == Quorum || b == WatermillQuorum }

// Message is how the message reaches its queue.
type Message string

// The last three have been in a poison queue.
const (
	New        Message = "new"
	Duplicate  Message = "duplicate"
	ByRepair   Message = "by-repair" // broker.PoisonQueue, which the command poisoned uses
	ByRequeuer Message = "by-requeuer"
	MovedBack  Message = "moved-back"
)

// IsRequeued reports whether the message has been in a poison queue.
func (m Message) IsRequeued() bool { return m != New && m != Duplicate }

// Handler is what happens when the message is handled.
type Handler string

// Each handler writes its effect before it fails.
const (
	Succeeds     Handler = "succeeds"
	Copies       Handler = "copies"        // It returns a copy of its input.
	CopiesUnread Handler = "copies-unread" // It does so for a topic that nobody reads.
	FailsOnce    Handler = "fails-once"
	Fails        Handler = "fails"
	Violates     Handler = "violates" // a constraint
	Hangs        Handler = "hangs"
	Outage       Handler = "outage"  // The database refuses connections.
	Silence      Handler = "silence" // The database stops answering.
)

// HasOutputs reports whether the handler returns messages.
func (h Handler) HasOutputs() bool { return h == Copies || h == CopiesUnread }

// LosesDatabase reports whether the database is away when the message arrives.
func (h Handler) LosesDatabase() bool { return h == Outage || h == Silence }

// Group is the consumer group on RabbitMQ, and the handler's name.
const Group = "stock"

// These are appended to a job's topic to name its other topics.
const (
	Poison   = ".poison"
	Rejected = ".rejected" // RabbitMQ's dead letter exchange
	Outputs  = ".outputs"
	Earlier  = ".earlier" // the poison topic from which a requeued message comes
)

// Job is one run of the program.
type Job struct {
	Case
	Steps            []string // These make the set-up.
	BrokerURL, Topic string

	// The service reaches its database through ServiceDSN. A POST to Switch + "/off" or "/on" cuts or restores that way.
	DSN, ServiceDSN, Switch string

	// Timeout is the time that an attempt gets if it is meant to run out of time.
	Timeout time.Duration
}

const (
	// Report precedes the outcome in the program's output.
	Report = "outcome: "

	// Aborted begins the outcome of a run that could not be completed, as when a busy broker cannot create a queue.
	Aborted = "aborted: "
)
