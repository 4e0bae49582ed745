package guards

import (
	"encoding/json"
	"errors"
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/legacy"
)

// Package producer exports and documents these errors.
var (
	ErrFenced       = errors.New("producer: fenced")
	ErrInvalidStamp = errors.New("producer: invalid number")
)

// ProducerStamp is the number that package producer gives a message, as its metadata carry it.
type ProducerStamp struct {
	Producer string `json:"producer"`
	Epoch    int64  `json:"epoch"`
	Entity   string `json:"entity"` // in which it is numbered
	Number   int64  `json:"number"` // from 1

	// Message is the UUID of the message that was numbered. Where it is another one, somebody
	// has copied the metadata, and the number says nothing.
	Message string `json:"message"`

	// Stored says that the producer was not replaced when the message was stored. So it is
	// not fenced, however late it is sent.
	Stored bool `json:"stored,omitempty"`
}

// ParseProducerStamp returns false for a message without a number of its own.
func ParseProducerStamp(msg *message.Message) (s ProducerStamp, ok bool, err error) {
	text, ok := msg.Metadata[envelope.Producer]
	if !ok {
		return s, false, nil
	}
	if err := json.Unmarshal([]byte(text), &s); err != nil || s.Producer == "" || s.Epoch < 1 || s.Number < 1 {
		if old, valid := legacy.ParseStamp(msg.Metadata); valid {
			return ProducerStamp(old), old.Message == msg.UUID, nil
		}
		return s, false, fmt.Errorf("%w: metadata field %q must be as producer.Producer writes it", ErrInvalidStamp, envelope.Producer)
	}
	return s, s.Message == msg.UUID, nil
}

// Set gives msg the number.
func (s ProducerStamp) Set(msg *message.Message) {
	text, _ := json.Marshal(s) // strings and numbers can always be encoded
	envelope.Set(msg, envelope.Producer, string(text))
}
