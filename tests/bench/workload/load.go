package workload

import (
	"math/rand/v2"
	"strconv"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
)

// burstStart is the number of events before a burst.
const burstStart = 200

// Load is a backlog for the modes [LoadOnMiddlewares] and [LoadOnPlugin]. Unlike in a [Stream], bad events belong to the
// same entities as healthy ones, which then wait for them.
type Load struct {
	Events, Entities int
	Bad              float64 // The share of events that always fail, with an error that is no data error.
	Burst            int     // How many consecutive events cannot be decoded.
}

// Messages returns the same events in every run, and how many of them are healthy.
func (l Load) Messages() (messages []*message.Message, healthy int) {
	random := rand.New(rand.NewPCG(1, 2))
	for i := range l.Events {
		msg := message.NewMessage(watermill.NewUUID(), []byte(`{"quantity":1}`))
		msg.Metadata = message.Metadata{"event_id": strconv.Itoa(i), "entity": strconv.Itoa(random.IntN(l.Entities))}
		switch {
		case i >= burstStart && i < burstStart+l.Burst:
			msg.Metadata["bad"], msg.Payload = "yes", []byte(`{"quantity":"1"}`)
		case random.Float64() < l.Bad:
			msg.Metadata["bad"] = "yes"
		default:
			healthy++
		}
		messages = append(messages, msg)
	}
	return messages, healthy
}
