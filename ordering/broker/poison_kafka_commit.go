package broker

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkaprogress"
)

// Kafka has no lock that could exclude a concurrent Requeue or Discard, and no conditional commit. So each such call
// reads the stored progress again before it publishes and before it commits, and stops if another call has changed it.
// Only two calls that are in the middle of a batch at the same moment can miss each other.

var (
	errSuperseded = errors.New("broker: another repair has run since this one began: try again")

	// An offset's metadata has room for about 1,000 gaps between a partition's removed dead letters.
	errTooScattered = errors.New("the progress group cannot record more gaps in its partition: " +
		"requeue or discard older dead letters first (each one that stays before a removed one can leave a gap)")
)

// page returns a page of letters. Removing a dead letter commits its span of offsets to the progress group.
func (k *kafkaPoison) page(
	ctx context.Context, p *poisonPartition, letters []storedLetter, spans []kafkaprogress.Span,
) poisonPage {
	return poisonPage{
		letters: letters,
		reserve: func(first storedLetter) (int, error) {
			if !p.HasRoomFor(spans[first.index]) {
				return 0, errTooScattered
			}
			return max(p.RoomForAnySpans(), 1), k.checkTurn(ctx)
		},
		remove: func(removed []storedLetter) error {
			if err := k.reread(ctx, k.group); err != nil {
				return err
			}
			// The batch is already published, so record it even if another call has changed the progress meanwhile. In
			// that case, merge the progress of both calls.
			commit := k.stored[k.group][p.number]
			stored, err := kafkaprogress.Parse(commit.Offset, commit.Metadata)
			if err != nil {
				return err
			}
			if k.isSuperseded {
				p.Progress = p.Union(stored)
			}
			for _, letter := range removed {
				p.Progress = p.With(spans[letter.index])
			}
			return k.commit(ctx, *p)
		},
	}
}

// checkTurn returns an error if the next batch must not start, because the progress cannot be committed, or another
// Requeue or Discard has changed it.
func (k *kafkaPoison) checkTurn(ctx context.Context) error {
	// The progress is reread before each commit, so a batch that directly follows a commit can skip that round trip.
	const directly = 5 * time.Millisecond
	err := k.canCommit()
	if err == nil && time.Since(k.committedAt) > directly {
		err = k.reread(ctx, k.group)
	}
	if k.isSuperseded {
		return errSuperseded
	}
	return err
}

// commitFirst commits the current progress, so that a missing permission shows before anything is published. It also
// renews the offsets of all partitions, which expire one by one.
func (k *kafkaPoison) commitFirst(ctx context.Context) error {
	for group := range k.stored {
		if err := k.reread(ctx, group); err != nil {
			return err
		}
	}
	if k.isSuperseded {
		return errSuperseded
	}
	if !k.commitsLast {
		k.notice("this broker keeps the offsets of group %q only for offsets.retention.minutes: "+
			"after that, requeued and discarded records are listed again", k.group)
	}
	return k.commit(ctx, k.partitions...)
}

// reread fetches a progress group's offsets again, and sets isSuperseded if another call has changed them.
func (k *kafkaPoison) reread(ctx context.Context, group string) error {
	return k.uninterrupted(ctx, func(ctx context.Context) error {
		commits, err := kafkaprogress.Fetch(ctx, k.admin.client, group, k.topic)
		if err == nil && !maps.Equal(commits, k.stored[group]) {
			k.stored[group], k.isSuperseded = commits, true
		}
		return err
	})
}

func (k *kafkaPoison) commit(ctx context.Context, partitions ...poisonPartition) error {
	commits := map[int32]kafkaprogress.Commit{}
	for _, p := range partitions {
		commits[p.number] = kafkaprogress.Commit{Offset: p.Offset, Metadata: p.Metadata()}
	}
	commit := func(ctx context.Context) error { return k.admin.commit(ctx, k.group, k.topic, k.topicID, commits) }
	if err := k.uninterrupted(ctx, commit); err != nil {
		return fmt.Errorf("the progress of group %q cannot be stored: %w", k.group, err)
	}
	maps.Copy(k.stored[k.group], commits)
	k.committedAt = time.Now()
	return nil
}

// uninterrupted runs request with retries and a timeout, even if ctx is cancelled. An interrupt must not come between
// publishing a message and recording its removal.
func (k *kafkaPoison) uninterrupted(ctx context.Context, request func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), k.timeout())
	defer cancel()
	return retryKafka(ctx, func() error { return request(ctx) })
}
