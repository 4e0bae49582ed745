package shop

import (
	"cmp"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// Fault is what goes wrong with an event in a faulty shop.
type Fault string

// The faults.
const (
	Fails            Fault = "fails"
	FailsPermanently Fault = "fails permanently"
	ProviderTimesOut Fault = "provider times out"
	Undecodable      Fault = "undecodable" // a middleware fails before the entity is known
	Exits            Fault = "exits"       // the process ends inside the handler
)

// Content that a careless encoding would damage.
const (
	awkwardText  = "Łódź \"'\\\n"
	awkwardBytes = awkwardText + "\x00\xff"
)

// LongID is long enough to be stored as a hash.
var LongID = strings.Repeat("long", 100)

// Event describes a message.
type Event struct {
	Name  string // entity-number
	ID    string // what duplicates have in common; the default is Name
	Fault Fault

	PartitionKey string // the default is the entity
}

// Message returns a new message whose UUID is the event's name.
func (e Event) Message() *message.Message {
	entity, number, _ := strings.Cut(e.Name, "-")
	msg := message.NewMessage(e.Name, []byte(e.Name+awkwardBytes))
	msg.Metadata = message.Metadata{
		"tenant": "a:b/c", "id": cmp.Or(e.ID, e.Name), "entity": entity, "number": number,
		"fault": string(e.Fault), "note": awkwardText, ordering.PartitionKeyMetadata: cmp.Or(e.PartitionKey, entity),
	}
	if e.Fault == Undecodable {
		delete(msg.Metadata, "entity")
	}
	return msg
}

// Intact reports whether a message still has the content that Event.Message gave it.
func Intact(msg *message.Message) bool {
	return string(msg.Payload) == msg.UUID+awkwardBytes && msg.Metadata.Get("note") == awkwardText
}

// Handover is what the outside world remembers of the baseline's run.
type Handover struct {
	Charges []Charge
	Stamped message.Metadata // of the message that a producer numbered
}
