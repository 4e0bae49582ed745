package executor

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/heldstore"
)

// What is known of a message that the Router's middlewares have kept from its handler.

// ErrBypassed is the error of such a message if they have returned none. Its text is stored and matched.
var ErrBypassed = errors.New("middleware: another middleware kept the message from its handler")

// FilteredFailure is the failure of a message that a middleware has filtered after letting it through before.
func FilteredFailure() *Failure {
	return newFailure(heldstore.Permanent, fmt.Errorf("%w, but may have let it through before. If that middleware "+
		"remembers messages, remove it and retry this one, which has had no effect; if it was right to filter it, skip it",
		ErrBypassed))
}

// NeverPassed reports whether no attempt at the message is known to have come through the middlewares.
func (in *Input) NeverPassed() bool { return !in.Passed && (in.Held == nil || in.wasHeldUnpassed()) }

// wasHeldUnpassed is conservative for rows of earlier releases, whose record does not have Passed.
func (in *Input) wasHeldUnpassed() bool {
	record := &in.record
	return record.Unreached && !record.Passed && !record.inferred && !strings.Contains(in.Held.Error, ErrBypassed.Error())
}

// notePassed records that a held message has come through the middlewares, although it had no attempt there.
func (e *Executor) notePassed(ctx context.Context, in *Input, row heldstore.Message) error {
	if !in.Passed || !in.wasHeldUnpassed() {
		return nil
	}
	snap := snapshot{record: in.record, pinned: message.Metadata{}}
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
