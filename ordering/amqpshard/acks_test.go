package amqpshard

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

// ledgerOfTags settles deliveries as the broker does.
type ledgerOfTags struct {
	t       *testing.T
	settled map[uint64]verdict
	frames  int
}

func (l *ledgerOfTags) Ack(tag uint64, multiple bool) error {
	l.settle(verdict{tag: tag})
	for earlier := uint64(1); multiple && earlier < tag; earlier++ {
		if _, done := l.settled[earlier]; !done {
			l.settled[earlier] = verdict{tag: earlier}
		}
	}
	return nil
}

func (l *ledgerOfTags) Nack(tag uint64, _, requeue bool) error { return l.Reject(tag, requeue) }

func (l *ledgerOfTags) Reject(tag uint64, requeue bool) error {
	l.settle(verdict{tag: tag, nack: true, requeue: requeue})
	return nil
}

func (l *ledgerOfTags) settle(v verdict) {
	require.NotContains(l.t, l.settled, v.tag, "the broker closes the channel for a tag that is settled")
	l.settled[v.tag] = v
	l.frames++
}

func TestAcksSettleExactlyWhatHasFinished(t *testing.T) {
	t.Parallel()
	for seed := range uint64(200) {
		random := rand.New(rand.NewPCG(seed, 0))
		broker, want := &ledgerOfTags{t: t, settled: map[uint64]verdict{}}, map[uint64]verdict{}
		a := &acks{ch: broker}
		for left := random.Perm(30); len(left) > 0; {
			batch := make([]verdict, 1+random.IntN(min(8, len(left))))
			for i := range batch {
				batch[i] = verdict{tag: uint64(left[i]) + 1, nack: random.IntN(5) == 0}
				want[batch[i].tag] = batch[i]
			}
			left = left[len(batch):]
			a.send(batch)
			require.Equal(t, want, broker.settled, "seed %d", seed)
		}
		require.Empty(t, a.unfinished, "seed %d", seed)
	}
}

func TestAcksWithoutAGapShareOneFrame(t *testing.T) {
	t.Parallel()
	broker := &ledgerOfTags{t: t, settled: map[uint64]verdict{}}
	(&acks{ch: broker}).send([]verdict{{tag: 2}, {tag: 1}, {tag: 3}})
	require.Len(t, broker.settled, 3)
	require.Equal(t, 1, broker.frames)
}
