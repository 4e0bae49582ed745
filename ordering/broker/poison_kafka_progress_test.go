package broker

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
		var p progress
		isRemoved := make([]bool, records+4)
		for range records {
			start := random.Int64N(records)
			s := span{start: start, end: start + 1 + random.Int64N(3)}
			for offset := s.start; offset < s.end; offset++ {
				isRemoved[offset] = true
			}
			next := p.with(s)
			var err error
			p, err = parseProgress(next.offset, next.metadata())
			require.NoError(t, err, "seed %d", seed)
			has := make([]bool, len(isRemoved))
			for offset := range has {
				has[offset] = p.has(int64(offset))
			}
			require.Equal(t, isRemoved, has, "seed %d", seed)
			require.EqualValues(t, slices.Index(isRemoved, false), p.offset, "seed %d", seed)
			require.True(t, isRemoved[p.reach()-1] && !slices.Contains(isRemoved[p.reach():], true), "seed %d", seed)
		}
	}
}

func TestFullProgressCanStillCloseItsGaps(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 0))
	var p progress
	for len(p.removed) < 10_000 {
		start := p.reach() + 1 + random.Int64N(200)
		s := span{start: start, end: start + 1 + random.Int64N(200)}
		if !p.hasRoomFor(s) {
			break
		}
		p = p.with(s)
	}
	assert.Greater(t, len(p.removed), 1000)
	assert.LessOrEqual(t, len(p.metadata()), 4096)
	for len(p.removed) > 0 {
		gap := span{start: p.offset, end: p.removed[0].start}
		require.True(t, p.hasRoomFor(gap))
		p = p.with(gap)
	}
	assert.Empty(t, p.metadata())
}

func TestStoredProgressIsRead(t *testing.T) {
	const stored = "removed:AQQA+/8FAgMB" // an uncompressed block with 5, 2, 3, 1
	p, err := parseProgress(2, stored)
	require.NoError(t, err)
	assert.Equal(t, progress{offset: 2, removed: []span{{5, 7}, {10, 11}}}, p)

	p, err = parseProgress(2, "another client's")
	require.NoError(t, err)
	assert.Equal(t, progress{offset: 2}, p)

	for _, damaged := range []string{stored[:len(stored)-2], "removed:AQEA/v8F", "removed:?"} {
		_, err = parseProgress(2, damaged)
		require.ErrorIs(t, err, errDamagedProgress)
	}
}

func FuzzParseProgress(f *testing.F) {
	f.Add(int64(2), "removed:AQQA+/8FAgMB")
	f.Fuzz(func(t *testing.T, offset int64, metadata string) {
		p, err := parseProgress(offset, metadata)
		if err != nil {
			return
		}
		again, err := parseProgress(p.offset, p.metadata())
		require.NoError(t, err)
		require.Equal(t, fmt.Sprint(p), fmt.Sprint(again))
	})
}
