package executor

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
)

// A message that cannot be identified, for lack of a version for example, is held under its key. If its producer
// resends it with corrected metadata, the claim takes that for a duplicate. It replaces the stored message instead.

var (
	errCorrected = errors.New("middleware: the message was resent in readable form, and is due")
	errUnskipped = errors.New("middleware: the message was skipped as unreadable and has been resent; retry it to apply it")
)

// unreadOriginals returns the stored messages that have the key of one of the jobs and could not be identified.
func (e *Executor) unreadOriginals(ctx context.Context, jobs []*Job) ([]core.Original, error) {
	originals, err := e.Policy.Store.Originals(ctx, claimsOf(jobs))
	return slices.DeleteFunc(originals, func(o core.Original) bool { return !HeldInput(&o.Held).record.Unread }), err
}

// applyCorrection replaces the unreadable original of a duplicate, if it has one.
func (e *Executor) applyCorrection(ctx context.Context, job *Job) error {
	if job.Held != nil {
		return nil
	}
	originals, err := e.unreadOriginals(ctx, []*Job{job})
	if err != nil || len(originals) == 0 {
		return err
	}
	original := originals[0]
	// Without fingerprints, the correction may be in the payload.
	if job.claim.Fingerprint != nil && !differs(job.Message, original.Held.Message) {
		return nil
	}
	failure := &Failure{Err: errCorrected, Reason: core.Failed}
	if original.Skipped {
		failure = &Failure{Err: errUnskipped, Reason: core.Permanent}
	}
	snap := e.takeSnapshot(ctx, job.Input, job, failure)
	snap.record.Topic = original.Held.Topic
	row := e.newRow(&snap, job.Message, failure)
	row.Topic = original.Held.Topic
	if err := e.Policy.Store.ReplaceOriginal(ctx, job.claim, original, row); err != nil {
		return err
	}
	e.Logger.Info("Resent message replaces the unreadable one with its key", e.Fields(job.Input, job))
	return nil
}

// differs reports whether a handler would see other metadata in the two messages.
func differs(a, b *message.Message) bool {
	return !maps.Equal(envelope.ForHandler(a).Metadata, envelope.ForHandler(b).Metadata)
}
