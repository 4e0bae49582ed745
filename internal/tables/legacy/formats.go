package legacy

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"strconv"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// SameFingerprint reports whether an old fingerprint is of the same content as a current one, which is the start of a
// SHA-256. The old one is the whole hash of the payload, or the unhashed result of the service's own function.
func SameFingerprint(old, current []byte) bool {
	if len(old) == sha256.Size && bytes.HasPrefix(old, current) {
		return true
	}
	sum := sha256.Sum256(old)
	return bytes.HasPrefix(sum[:], current)
}

// RedisDone reports whether a Redis value marks a message as processed in format 1: "d" or "o", then the
// fingerprint. A current lease token cannot match, because it has no lower-case letters.
func RedisDone(value string) bool {
	return strings.HasPrefix(value, "d") || strings.HasPrefix(value, "o")
}

// EffectHash returns the hash from which an effect's idempotency key was made.
func EffectHash(handler, messageKey, effect string) [sha256.Size]byte {
	const epoch = 0 // The import refuses rows with any other epoch.
	input := []byte("effect 1")
	for _, part := range []string{handler, messageKey, effect} {
		input = append(binary.BigEndian.AppendUint64(input, uint64(len(part))), part...)
	}
	return sha256.Sum256(binary.BigEndian.AppendUint64(input, epoch))
}

// HasEffects reports whether the ledger may have rows under keys of [EffectHash]. The import marks such a table with
// the column legacy_keys. A table that was altered by hand is recognized by its old index.
func HasEffects(ctx context.Context, db *sqldb.Database) (bool, error) {
	table := db.Table("external_effects")
	columns, err := db.Catalog().Columns(ctx, table)
	if err != nil || columns.Has("legacy_keys") || columns.Has("epoch") {
		return err == nil, err
	}
	return db.Catalog().HasIndex(ctx, table, db.Bind("{index:external_effects_first_tried_at}"))
}

// The headers of a numbered message. The producer's name is in [envelope.Producer].
const (
	epochHeader    = "ordering_producer_epoch"
	streamHeader   = "ordering_producer_stream"
	sequenceHeader = "ordering_producer_sequence"
	messageHeader  = "ordering_producer_message"
	senderHeader   = "ordering_producer_sender"
)

// Stamp is the number that a producer gave a message.
type Stamp struct {
	Producer string
	Epoch    int64
	Entity   string // the name of the stream
	Number   int64
	Message  string // the UUID of the message that was numbered
	Stored   bool   // the message was published from a table, so it must not be refused for an old epoch (fenced)
}

// ParseStamp reports false unless metadata has all headers of a numbered message, with valid values.
func ParseStamp(metadata message.Metadata) (Stamp, bool) {
	uuid, hasUUID := metadata[messageHeader]
	stamp := Stamp{
		Producer: metadata[envelope.Producer],
		Epoch:    parseNumber(metadata[epochHeader]),
		Entity:   metadata[streamHeader],
		Number:   parseNumber(metadata[sequenceHeader]),
		Message:  uuid,
		Stored:   metadata[senderHeader] != "",
	}
	return stamp, hasUUID && stamp.Producer != "" && stamp.Entity != "" && stamp.Epoch > 0 && stamp.Number > 0
}

// parseNumber returns 0 for text that is no integer.
func parseNumber(text string) int64 {
	number, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		return 0
	}
	return number
}

// removeStamp deletes the headers of a numbered message.
func removeStamp(metadata message.Metadata) {
	for _, header := range []string{envelope.Producer, epochHeader, streamHeader, sequenceHeader, messageHeader, senderHeader} {
		delete(metadata, header)
	}
}
