package executor

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
)

// A message that cannot be identified, for lack of a version for example, is held under its key. If its producer
// resends it with corrected metadata, the claim takes the resent message for a duplicate. The code in this file lets it
// replace the stored message, instead of being dropped.

const logCorrected = "Resent message replaces the unreadable one with its key"

var (
	errCorrected = errors.New("middleware: the message was resent in readable form, and is due")
	errUnskipped = errors.New("middleware: the message was skipped as unreadable and has been resent; retry it to apply it")
)

// unreadOriginals returns the stored messages that have the key of one of the jobs and could not be identified.
func (e *Executor) unreadOriginals(ctx context.Context, jobs []*Job) ([]heldstore.Original, error) {
	originals, err := e.Policy.Store.Originals(ctx, claimsOf(jobs))
	return slices.DeleteFunc(originals, func(o heldstore.Original) bool {
		// Check the reason too: after a retry, the release of format 2 updates the reason, but not the record.
		return !HeldInput(&o.Held).stored.Unread || o.Held.Reason == heldstore.Unknown
	}), err
}

// applyCorrection lets a duplicate replace the unreadable stored message with its key, if there is one. It reports true
// if it has instead deleted that message and released the key, so that the job must run again.
func (e *Executor) applyCorrection(ctx context.Context, job *Job) (released bool, err error) {
	if job.Held != nil || job.finding.NoOriginal {
		return false, nil
	}
	originals, err := e.unreadOriginals(ctx, []*Job{job})
	if err != nil || len(originals) == 0 {
		return false, err
	}
	original := originals[0]
	// With equal fingerprints and metadata, this is an ordinary duplicate. Without fingerprints, the payload may have
	// been corrected.
	if job.claim.Fingerprint != nil && !differs(job.Message, original.Held.Message) {
		return false, nil
	}
	if original.Skipped || e.Policy.Extractors.Entity != nil {
		return false, e.replaceOriginal(ctx, job, original)
	}
	// Later events do not wait for the original, so they would make a stored correction stale before its retry. Delete
	// the original and run the correction now. A crash loses nothing, because the correction is not acked yet.
	row := original.Held
	row.Handler, row.Key, row.IfUnchanged = job.claim.Handler, sqldb.EncodeKey(job.claim.Key), true
	if err := e.Policy.Store.DropHeld(ctx, row); err != nil {
		return false, err
	}
	e.Logger.Info(logCorrected, e.Fields(job.Input, job))
	return true, nil
}

func (e *Executor) replaceOriginal(ctx context.Context, job *Job, original heldstore.Original) error {
	failure := &Failure{Err: errCorrected, Reason: heldstore.Failed}
	if original.Skipped {
		failure = &Failure{Err: errUnskipped, Reason: heldstore.Permanent}
	}
	snap := e.takeSnapshot(ctx, job.Input, job, failure)
	snap.record.Topic = original.Held.Topic
	row := e.newRow(&snap, job.Message, failure)
	row.Topic = original.Held.Topic
	if err := e.Policy.Store.Held().ReplaceOriginal(ctx, job.claim.Handler, job.claim.Key, original, row); err != nil {
		return err
	}
	e.Logger.Info(logCorrected, e.Fields(job.Input, job))
	return nil
}

// differs reports whether a handler would see other metadata in the two messages.
func differs(a, b *message.Message) bool {
	return !maps.Equal(envelope.KeyFields(a), envelope.KeyFields(b))
}
