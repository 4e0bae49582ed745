package executor

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// ContextValue is a value of a message's context that is stored when the message is held.
type ContextValue struct {
	Name    string
	Save    func(ctx context.Context) string
	Restore func(ctx context.Context, value string) context.Context
}

// heldRecord is what was known about a message when it was held, beyond its columns. It is stored as JSON in the
// metadata field [envelope.HeldRecord], so its field names are part of the stored format.
type heldRecord struct {
	// Topic is the row's topic. A record with another topic is ignored: the release of format 2 has copied it
	// into an output's metadata.
	Topic string `json:"topic"`

	// Attempts plus the row's attempts is the number of failed attempts.
	Attempts int `json:"attempts,omitempty"`

	// Unreached says that the message never passed the middlewares, so its key is provisional.
	Unreached bool `json:"unreached,omitempty"`

	// Passed says that the middlewares have let an Unreached message through after all, but that no attempt has given the
	// message its final key.
	Passed bool `json:"passed,omitempty"`

	// Unread says that the message could not be identified, so a resend with the same key may be a correction.
	Unread bool `json:"unread,omitempty"`

	// Ordered says that the handler had KeepOrder or Sequence.
	Ordered bool `json:"ordered,omitempty"`

	AgeUnchecked bool      `json:"age_unchecked,omitempty"`
	Published    time.Time `json:"published,omitzero"`

	// Position and Version are stored only if the extractors cannot read them from the stored message.
	Position *int64 `json:"position,omitempty"`
	Version  *int64 `json:"version,omitempty"`

	Context map[string][]byte `json:"context,omitempty"`

	// Subject and Conflict are for operators: the search and corrections need them. Formats 3 and 4, and the first
	// releases of format 5, drop both when they retry the message.
	Subject  Subject         `json:"subject,omitzero"`
	Conflict *conflictRecord `json:"conflict,omitempty"`

	// inferred says that the row has no record, because it is of format 1 or 2.
	inferred bool
}

// legacyMiddlewareError is in the error of a message that was held without a record because a middleware failed.
const legacyMiddlewareError = "the publisher or another middleware returned an error"

// HeldInput returns the input for a held message.
func HeldInput(held *heldstore.Message) Input {
	var record heldRecord
	err := json.Unmarshal([]byte(held.Message.Metadata[envelope.HeldRecord]), &record)
	if err != nil || record.Topic != held.Topic {
		unreached := strings.Contains(held.Error, legacyMiddlewareError)
		unidentified := unreached || held.Reason == heldstore.NoKey || held.Reason == heldstore.NoEntity
		record = heldRecord{
			inferred:     true,
			Topic:        held.Topic,
			Attempts:     1,
			Unreached:    unreached,
			Unread:       unidentified || strings.Contains(held.Error, ordering.ErrInvalidVersion.Error()),
			AgeUnchecked: unidentified || held.Reason == heldstore.Conflict,
		}
	}
	return Input{Message: held.Message, Held: held, stored: &record}
}

// noRecord is shared by all messages from the broker, which keeps them small.
var noRecord heldRecord

// record returns what was stored with a held message, or an empty record. Copy it before you change it.
func (in *Input) record() *heldRecord { return cmp.Or(in.stored, &noRecord) }

// FailedAttempts returns how often a held message has failed.
func (in *Input) FailedAttempts() int { return max(0, in.record().Attempts+in.Held.Attempts) }

// Cause returns the cause of a held message's last failure.
func (in *Input) Cause() string { return causeOf(in.Held.Error) }

// RestoreContext adds the stored context values of a held message to ctx. It calls user code.
func (e *Executor) RestoreContext(ctx context.Context, in *Input) context.Context {
	for _, value := range e.Policy.ContextValues {
		if saved, ok := in.record().Context[value.Name]; ok {
			ctx = value.Restore(ctx, string(saved))
		}
	}
	return ctx
}

// known returns the identity that was stored with a held message, which a retry need not, or cannot, extract again.
func (in *Input) known() identity {
	metadata := in.Message.Metadata
	id := identity{
		key:             metadata[envelope.HeldKey],
		entity:          metadata[envelope.HeldEntity],
		versionedEntity: metadata[envelope.HeldState],
		position:        in.record().Position,
		version:         in.record().Version,
		published:       in.record().Published,
	}
	if id.key == "" && in.hasStoredKey() {
		id.key = in.Held.Key
	}
	return id
}

// hasStoredKey reports whether a held message's row has the key that its handler has seen. That key applies even if
// the key function has changed, because the idempotency keys of external effects are derived from it.
func (in *Input) hasStoredKey() bool {
	return in.Held != nil && in.Held.Key != "" && !in.record().Unreached && !isHashed(in.Held.Key)
}

// isHashed reports whether a key is stored as a hash, or is such a hash.
func isHashed(key string) bool { return sqldb.EncodeKey(key) != key }

// mayBeTooOld reports whether the age check is still to run. The retry of a message that was held as too old skips the
// check.
func (in *Input) mayBeTooOld() bool {
	return in.Held == nil || in.record().AgeUnchecked && in.Held.Reason != heldstore.TooOld
}

// snapshot is a failed message, ready to be stored.
type snapshot struct {
	identity identity
	record   heldRecord
	pinned   message.Metadata // The key and entities that cannot be read from the stored message.
}

// takeSnapshot collects what is known about a message. Job is nil if it has not passed the middlewares.
//
// A value is pinned, that is stored beside the message, only if the extractors cannot read it from the stored message,
// which has no context and is not decoded. Other values are read again, so that fixing an extractor helps the messages
// that are held because of it.
func (e *Executor) takeSnapshot(ctx context.Context, in *Input, job *Job, failure *Failure) snapshot {
	ctx = context.WithoutCancel(ctx) // The results are read below, so the extractors must not be abandoned.
	known, readable := in.known(), identity{}
	record := *in.record()
	if job != nil && failure.Reason != heldstore.Conflict {
		known = job.identity
	} else {
		_ = e.supervise(ctx, func() error { e.extract(in.Message, &known, true); return nil })
	}
	_ = e.supervise(ctx, func() error {
		if in.Held == nil {
			record.Context = e.saveContext(in.Message)
		}
		e.extract(envelope.WithoutDelivery(in.Message), &readable, false)
		return nil
	})

	invalidNumber := failure.Reason == heldstore.Permanent && errors.Is(failure.Err, ordering.ErrInvalidVersion)
	if in.Held == nil {
		record.Topic = e.Route.SubscribeTopic
	}
	record.Ordered = e.Policy.Extractors.Entity != nil
	record.Passed = record.Passed || job == nil && in.Passed || job != nil && record.Unreached
	record.Unreached = job == nil
	record.Unread = job == nil || job.identity.failure != nil && failure.Reason != heldstore.TooOld || invalidNumber
	record.Position = unlessEqual(known.position, readable.position)
	record.Version = unlessEqual(known.version, readable.version)
	record.Subject = subjectOf(known)
	if job != nil {
		// Prefer the job's identity: for a conflict, known was extracted without the middlewares.
		record.Subject = subjectOf(job.identity)
	}

	// A key protects against older duplicates only if it was claimed while the message was provably within the Retention.
	// Otherwise the retry must check the message's age.
	keyIsClaimed := job != nil && known.key != "" && failure.Reason != heldstore.Conflict
	record.AgeUnchecked = in.mayBeTooOld() && (!keyIsClaimed || e.Policy.Store.Retention().CheckAge(e.Route.Handler, known.published) != nil)
	record.Published = time.Time{}
	if record.AgeUnchecked {
		record.Published = known.published
	}

	pinned := message.Metadata{}
	pin := func(field, value string, needed bool) {
		if value != "" && needed {
			pinned[field] = value
		}
	}
	pin(envelope.HeldKey, known.key, !in.hasStoredKey() && (known.key != readable.key || keyIsClaimed && isHashed(known.key)))
	pin(envelope.HeldEntity, known.entity, known.entity != readable.entity)
	pin(envelope.HeldState, known.versionedEntity, known.versionedEntity != readable.versionedEntity)
	return snapshot{identity: known, record: record, pinned: pinned}
}

func unlessEqual(known, readable *int64) *int64 {
	if known != nil && readable != nil && *known == *readable {
		return nil
	}
	return known
}

func (e *Executor) saveContext(msg *message.Message) map[string][]byte {
	saved := map[string][]byte{}
	for _, value := range e.Policy.ContextValues {
		encoded, err := callRecovering(e, func(msg *message.Message) (string, error) { return value.Save(msg.Context()), nil }, msg)
		if err != nil {
			e.Logger.Error("KeepContext function failed; the value is not stored", text.Loggable(err), watermill.LogFields{"name": value.Name})
		} else if encoded != "" {
			saved[value.Name] = []byte(encoded)
		}
	}
	return saved
}

// fields returns the metadata that is added to the stored message.
func (s *snapshot) fields() message.Metadata {
	encoded, err := json.Marshal(s.record)
	if err != nil {
		// Only a time with more than four digits in its year cannot be encoded.
		s.record.Published = time.Time{}
		return s.fields()
	}
	fields := maps.Clone(s.pinned)
	fields[envelope.HeldRecord] = string(encoded)
	return fields
}

// message returns msg as it is stored.
func (s *snapshot) message(msg *message.Message) *message.Message {
	stored := msg.Copy()
	maps.Copy(stored.Metadata, s.fields())
	return stored
}

// The rest of this file is about messages that the Router's middlewares have kept from their handler.

// ErrBypassed says that a middleware has neither called the handler nor returned an error. Its text is stored with held
// messages and matched later.
var ErrBypassed = errors.New("middleware: another middleware kept the message from its handler")

// FilteredFailure is the failure of a message that a middleware has filtered after letting it through before.
func FilteredFailure() *Failure {
	return newFailure(heldstore.Permanent, fmt.Errorf("%w, but may have let it through before. If that middleware "+
		"remembers messages, remove it and retry this one, which has had no effect; if it was right to filter it, skip it",
		ErrBypassed))
}

// NeverPassed reports whether no attempt at the message is known to have come through the middlewares.
func (in *Input) NeverPassed() bool { return !in.Passed && (in.Held == nil || in.wasHeldUnpassed()) }

// wasHeldUnpassed reports whether a held message has certainly never passed the middlewares. In doubt it reports false,
// because the records of format 3 lack the field Passed.
func (in *Input) wasHeldUnpassed() bool {
	record := in.record()
	return record.Unreached && !record.Passed && !record.inferred && !strings.Contains(in.Held.Error, ErrBypassed.Error())
}

// notePassed records that a held message has come through the middlewares, although it had no attempt there.
func (e *Executor) notePassed(ctx context.Context, in *Input, row heldstore.Message) error {
	if !in.Passed || !in.wasHeldUnpassed() {
		return nil
	}
	snap := snapshot{record: *in.record(), pinned: message.Metadata{}}
	snap.record.Passed = true
	return e.Policy.Store.Held().Annotate(ctx, row, snap.fields())
}

// EntitiesBeforeMiddlewares is [Job.Entities] as far as they can be read from the message as it arrived.
func (e *Executor) EntitiesBeforeMiddlewares(ctx context.Context, in *Input) []string {
	id, extractors := in.known(), &e.Policy.Extractors
	entities := []string{id.entity, id.versionedEntity}
	for i, extractor := range []func(*message.Message) (string, error){extractors.Entity, extractors.VersionedEntity} {
		if entities[i] == "" {
			entities[i] = e.readBeforeMiddlewares(ctx, in, extractor)
		}
	}
	return entities
}

// readBeforeMiddlewares returns "" if the extractor is nil or fails.
func (e *Executor) readBeforeMiddlewares(ctx context.Context, in *Input, extractor func(*message.Message) (string, error)) string {
	if extractor == nil {
		return ""
	}
	msg := envelope.WithoutDelivery(in.Message)
	msg.SetContext(in.Message.Context())
	var read string
	if err := e.supervise(ctx, func() (err error) { read, err = extractor(msg); return err }); err != nil {
		return ""
	}
	return read
}
