package heldstore

import (
	"cmp"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// Message is a message that can't be processed now.
type Message struct {
	Identity
	Handler  string
	Key      string // as it is stored: long ones are hashed
	Topic    string // that it came from
	Entity   string // whose later events wait behind it; "" if nothing does
	Position int64  // among the held events of its entity; 0 for the order of arrival
	Reason   Reason
	Error    string // up to 1 KiB
	Attempts int    // since it is held
	Tries    []Try  // that failed: the first one and the last ten
	Message  *message.Message

	// These are set when a message is read, and ignored when it is stored.
	Parked bool // it has no next attempt and waits for an operator
	Manual bool // an operator has requested this attempt

	// IfUnchanged limits Process and updates to the row as it was read: see [ErrChanged]. It is not stored.
	IfUnchanged bool

	// StartsSequence makes [Tx.Insert] call [Tx.StartSequence], so that later events wait for this one. It is not stored.
	StartsSequence bool
}

// Try is an attempt to handle a held message.
type Try struct {
	At    time.Time     `json:"at"`
	Took  time.Duration `json:"took,omitempty"` // 0 for the one after which it was held
	Host  string        `json:"host"`
	Error string        `json:"error"`
}

// maxTries is the length of a message's history: the first try and the last ten.
const maxTries = 11

// triesAfterFailure returns the column tries of a message that has just failed with h.Error.
func (t *Table) triesAfterFailure(h Message, took time.Duration) []byte {
	tries := slices.Clone(h.Tries)
	if len(tries) >= maxTries {
		tries = slices.Delete(tries, 1, len(tries)-maxTries+2)
	}
	now := t.config.Now().UTC().Truncate(time.Millisecond)
	encoded, _ := json.Marshal(append(tries, Try{At: now, Took: took, Host: t.config.Host, Error: text.Cut(h.Error)}))
	return encoded
}

// CauseOf returns a hash that is the same for errors that differ only in details such as ids.
func CauseOf(errorText string) string {
	sum := sha256.Sum256([]byte(text.Cause(errorText)))
	return hex.EncodeToString(sum[:8])
}

// OwnKey returns a key for a message that has no usable one. It is the same for each
// delivery of the message; for one without a UUID it is new each time, since another
// message could have the same payload.
func OwnKey(msg *message.Message) string {
	hash := sha256.New()
	hash.Write([]byte(cmp.Or(msg.UUID, rand.Text())))
	hash.Write(msg.Payload)
	return "\x00" + hex.EncodeToString(hash.Sum(nil))
}
