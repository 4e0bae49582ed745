package kafkaprogress

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestProgressHasExactlyWhatWasRemoved(t *testing.T) {
	const records = 60
	for seed := range uint64(50) {
		random := rand.New(rand.NewPCG(seed, 0))
		var p Progress
		isRemoved := make([]bool, records+4)
		for range records {
			start := random.Int64N(records)
			s := Span{Start: start, End: start + 1 + random.Int64N(3)}
			for offset := s.Start; offset < s.End; offset++ {
				isRemoved[offset] = true
			}
			next := p.With(s)
			var err error
			p, err = Parse(next.Offset, next.Metadata())
			require.NoError(t, err, "seed %d", seed)
			has := make([]bool, len(isRemoved))
			for offset := range has {
				has[offset] = p.Has(int64(offset))
			}
			require.Equal(t, isRemoved, has, "seed %d", seed)
			require.EqualValues(t, slices.Index(isRemoved, false), p.Offset, "seed %d", seed)
			from, to := random.Int64N(records/2), records/2+random.Int64N(records/2)
			waiting := slices.DeleteFunc(slices.Clone(isRemoved[from:to]), func(isRemoved bool) bool { return isRemoved })
			require.EqualValues(t, len(waiting), p.Waiting(Span{Start: from, End: to}), "seed %d", seed)
			require.True(t, isRemoved[p.Reach()-1] && !slices.Contains(isRemoved[p.Reach():], true), "seed %d", seed)
		}
	}
}

func TestFullProgressCanStillCloseItsGaps(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 0))
	var p Progress
	for len(p.removed) < 10_000 {
		start := p.Reach() + 1 + random.Int64N(200)
		s := Span{Start: start, End: start + 1 + random.Int64N(200)}
		if !p.HasRoomFor(s) {
			break
		}
		p = p.With(s)
	}
	assert.Greater(t, len(p.removed), 1000)
	assert.LessOrEqual(t, len(p.Metadata()), 4096)
	for len(p.removed) > 0 {
		gap := Span{Start: p.Offset, End: p.removed[0].Start}
		require.True(t, p.HasRoomFor(gap))
		p = p.With(gap)
	}
	assert.Empty(t, p.Metadata())
}

func TestStoredProgressIsRead(t *testing.T) {
	const stored = "removed:AQQA+/8FAgMB" // an uncompressed block with 5, 2, 3, 1
	p, err := Parse(2, stored)
	require.NoError(t, err)
	assert.Equal(t, Progress{Offset: 2, removed: []Span{{5, 7}, {10, 11}}}, p)

	p, err = Parse(2, "another client's")
	require.NoError(t, err)
	assert.Equal(t, Progress{Offset: 2}, p)

	for _, damaged := range []string{stored[:len(stored)-2], "removed:AQEA/v8F", "removed:?"} {
		_, err = Parse(2, damaged)
		require.ErrorIs(t, err, errDamagedProgress)
	}
}

func FuzzParseProgress(f *testing.F) {
	f.Add(int64(2), "removed:AQQA+/8FAgMB")
	f.Fuzz(func(t *testing.T, offset int64, metadata string) {
		p, err := Parse(offset, metadata)
		if err != nil {
			return
		}
		again, err := Parse(p.Offset, p.Metadata())
		require.NoError(t, err)
		require.Equal(t, fmt.Sprint(p), fmt.Sprint(again))
	})
}
