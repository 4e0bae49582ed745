package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// A message with a recorded key but a different payload may be a correction, or a second event of a producer that
// reuses ids. It is held as a conflict, and an operator decides. The operator's tools have none of the user's
// extractors, so what that decision needs is stored in the conflict's record.

// Subject is what the extractors have read from a held message. Zero values are unknown, and entities are encoded as
// in a column. It is part of the stored record. A retry does not use it, but calls the extractors again.
type Subject struct {
	Entity string `json:"entity,omitempty"` // of KeepOrder or Sequence
	Number int64  `json:"number,omitempty"` // of Sequence

	VersionedEntity string `json:"versioned_entity,omitempty"` // of RejectStale
	Version         int64  `json:"version,omitempty"`
}

// RecordedSubject returns what is known about a held message. The result is zero if the row was last written before
// format 5, or by one of that format's first releases.
func (in *Input) RecordedSubject() Subject { return in.record().Subject }

func subjectOf(id identity) Subject {
	s := Subject{Entity: sqldb.EncodeKey(id.entity), VersionedEntity: sqldb.EncodeKey(id.versionedEntity)}
	s.Number = max(id.sequenceNumber(), 0)
	if id.version != nil {
		s.Version = *id.version
	}
	return s
}

// conflictRecord has the key and fingerprint that a conflicting message could not claim.
type conflictRecord struct {
	Key         string `json:"key"` // as it is stored
	Fingerprint []byte `json:"fingerprint"`

	// Original is the subject of the message that has the key. It is used if that message's own record has no subject.
	Original Subject `json:"original,omitzero"`
}

// describeConflict adds a conflictRecord to h if the message is held as a conflict. If the original, which is the
// message that has the key, is stored too, it also adds the original's id to the error.
func (e *Executor) describeConflict(ctx context.Context, h *Hold) error {
	if h.Failure.Reason != heldstore.Conflict || h.Job == nil {
		return nil
	}
	h.conflict = &conflictRecord{Key: sqldb.EncodeKey(h.Job.claim.Key), Fingerprint: h.Job.claim.Fingerprint}
	originals, err := e.Policy.Store.Held().WithKey(ctx, sqldb.EncodeKey(e.Route.Handler), h.conflict.Key)
	if len(originals) == 0 {
		return err
	}
	original := &originals[0].Held
	h.conflict.Original = subjectOf(e.storedIdentity(ctx, original))
	// A correction that is refused for its metadata may be resent with the same UUID and payload. The variant gives the
	// resent message another surrogate key, so that it is not dropped as a duplicate.
	h.variant = fmt.Sprint(original.Identity, subjectOf(h.Job.identity), h.Input.Message.Metadata[envelope.PartitionKey])
	advice := fmt.Sprintf("the original, message %d, has had no effect; "+
		"if this message corrects it, use held correct or the console", original.ID)
	if doubt := checkNoEffect(originals); doubt != nil {
		advice = doubt.Error()
	}
	failure := *h.Failure // Change a copy, because the caller may pass the same failure again.
	failure.Err = fmt.Errorf("%w; %s", failure.Err, advice)
	h.Failure = &failure
	return nil
}

// isReplacedOriginal reports whether a message whose key is taken is a copy of one that a correction has replaced.
//
// A message that fails before its claim normally blocks its entity even if its key is taken, since the middlewares may
// yet give it another key. A replaced message is the exception, because an operator has decided that it is not a
// separate event.
func (e *Executor) isReplacedOriginal(ctx context.Context, msg *message.Message, id *identity) (bool, error) {
	replaced, err := e.Policy.Store.Held().Replaced(ctx, sqldb.EncodeKey(e.Route.Handler), msg.Payload)
	return slices.ContainsFunc(replaced, func(row heldstore.Message) bool {
		original := e.storedIdentity(ctx, &row)
		return original.key == id.key && original.entity == id.entity
	}), err
}

// replacedFailure turns the failure of a replaced original's copy into a conflict, which blocks nothing.
func replacedFailure(failure *Failure) *Failure {
	return newFailure(heldstore.Conflict, fmt.Errorf("middleware: a correction has replaced this message, "+
		"so skip this copy of it; it has failed with: %w", failure.Err))
}

// ConflictingKey returns the stored key that a conflict could not claim, or "" if the row was last written before format 5,
// or by one of that format's first releases.
func (in *Input) ConflictingKey() string {
	if in.record().Conflict == nil {
		return ""
	}
	return in.record().Conflict.Key
}

// Replacing returns the changes by which this conflicting message replaces its original, or an error that says why it
// must not. Originals are all stored messages with its [Input.ConflictingKey].
func (in *Input) Replacing(originals []heldstore.Original) (heldstore.Replacement, error) {
	if err := checkNoEffect(originals); err != nil {
		return heldstore.Replacement{}, err
	}
	original := HeldInput(&originals[0].Held)
	if err := in.checkSameEvent(&original); err != nil {
		return heldstore.Replacement{}, err
	}

	snap := snapshot{record: *in.record(), pinned: message.Metadata{}}
	record := &snap.record
	record.Conflict, record.Unreached = nil, false
	record.Attempts = -(original.Held.Attempts + 1) // The correction has not failed yet, so offset the row's count.
	// The key has kept duplicates out since the original claimed it, so it is the original's age that counts.
	record.AgeUnchecked, record.Published = original.record().AgeUnchecked, original.record().Published

	row := *in.Held
	row.Message = snap.message(in.Message)
	row.Reason, row.Error = heldstore.Failed, "middleware: this correction has replaced its original, and has not run yet"
	if original.Held.Reason.OutOfTurn() {
		row.Reason = original.Held.Reason
	}
	row.Entity, row.Position = original.Held.Entity, original.Held.Position
	if row.Entity == "" {
		row.Entity, row.Position = record.Subject.Entity, record.Subject.Number
	}
	return heldstore.Replacement{
		Original: originals[0], Correction: row, Fingerprint: in.record().Conflict.Fingerprint,
		OriginalError: fmt.Sprintf("middleware: replaced by a correction with key %s; it was held for: %s",
			text.Quote(original.Held.Key), original.Held.Error),
	}, nil
}

// checkNoEffect returns an error unless the stored messages of a key prove that the key has had no effect.
func checkNoEffect(originals []heldstore.Original) error {
	for _, o := range originals {
		if !o.Held.Reason.HadNoEffect() {
			return fmt.Errorf("the original, message %d, may have had its effect: its reason is %s, which does not "+
				"rule that out, so a correction could repeat the effect; resolve the original instead", o.Held.ID, o.Held.Reason)
		}
	}
	switch len(originals) {
	case 0:
		return errors.New("the original was processed or erased; to change its effect, publish an event with a new key")
	case 1:
		return nil
	}
	return fmt.Errorf("messages %d and %d both have its key; erase one of them", originals[0].Held.ID, originals[1].Held.ID)
}

// checkSameEvent returns an error if a conflict and its original are known to differ in entity or sequence number.
func (in *Input) checkSameEvent(original *Input) error {
	own, other := in.record().Subject, cmp.Or(original.record().Subject, in.record().Conflict.Original)
	if !strings.HasPrefix(original.Held.Entity, heldstore.PartitionLanePrefix) {
		other.Entity, other.Number = cmp.Or(other.Entity, original.Held.Entity), cmp.Or(other.Number, original.Held.Position)
	}
	var partitionErr error
	if other.Entity == "" && other.VersionedEntity == "" {
		// The original's entity is unknown, so compare the partition keys instead.
		const field = envelope.PartitionKey
		partitionErr = checkSame("partition key", in.Message.Metadata[field], original.Message.Metadata[field])
	}
	return cmp.Or(checkSame("entity", own.Entity, other.Entity),
		checkSame("entity", own.VersionedEntity, other.VersionedEntity),
		checkSame("sequence number", own.Number, other.Number), partitionErr)
}

func checkSame[T string | int64](what string, own, original T) error {
	var unknown T
	if own == unknown || original == unknown || own == original {
		return nil
	}
	return fmt.Errorf("its %s is %s and the original's is %s, so it is another event; publish it with a new key",
		what, text.Quote(fmt.Sprint(own)), text.Quote(fmt.Sprint(original)))
}
