package outbox

import (
	"cmp"
	"context"
	"slices"
	"time"
)

const (
	smallBacklog  = 100 // Below this many rows, every poll reads them all.
	tailPage      = 1000
	sweepPage     = 500
	sweepInterval = time.Second

	maxGaps     = 128
	recentGap   = 2 * time.Second // Older gaps are read once per sweepInterval, not at every poll.
	gapLifetime = time.Minute
)

// span is an inclusive range of output numbers.
type span struct{ from, to int64 }

// gap is a span that the tail has passed without seeing its rows: they were deleted, reserved or not yet committed.
type gap struct {
	span  span
	since time.Time
}

// sweepPosition is where the sweep continues, for outputs without an entity and with one.
type sweepPosition struct {
	number int64
	entity string
}

// scanner finds outputs at a cost per poll that does not depend on the backlog. A small backlog is read whole. A large
// one is covered in three ways:
//
//   - The tail reads each new row once, by number.
//   - Numbers are assigned before the commit, so rows can appear behind the tail. Its gaps are read again for a while.
//   - The sweep cycles through the entities, one page a second. It finds everything else, such as an operator's retry.
//
// What the scanner finds is only a hint. The order of outputs does not depend on it; see [job].
type scanner struct {
	table    *Table
	consumer string

	large     bool
	position  sweepPosition
	nextSweep time.Time
	tail      int64 // The next number to read.
	gaps      []gap // In ascending order.
}

// poll calls found for outputs that may need the relay, and reports whether there are more to read at once.
func (s *scanner) poll(ctx context.Context, now time.Time, found func(header)) (more bool, err error) {
	if !s.large {
		headers, err := s.table.readFirst(ctx, s.consumer, smallBacklog)
		if err != nil {
			return false, err
		}
		reportHeads(headers, found)
		s.large, s.nextSweep = len(headers) == smallBacklog, now
		return s.large, nil
	}
	gapAge := recentGap
	if !now.Before(s.nextSweep) {
		if err := s.sweep(ctx, found); err != nil {
			return false, err
		}
		s.nextSweep, gapAge = now.Add(sweepInterval), gapLifetime
	}
	moreInGaps, err := s.readGaps(ctx, now, gapAge, found)
	if err != nil {
		return false, err
	}
	more, err = s.readTail(ctx, now, found)
	return more || moreInGaps, err
}

func (s *scanner) sweep(ctx context.Context, found func(header)) error {
	keyless, err := s.table.readKeylessAfter(ctx, s.consumer, s.position.number, sweepPage)
	if err != nil {
		return err
	}
	keyed, err := s.table.readEntitiesAfter(ctx, s.consumer, s.position.entity, sweepPage)
	if err != nil {
		return err
	}
	reportHeads(keyless, found)
	reportHeads(keyed, found)

	s.large = len(keyless)+len(keyed) >= smallBacklog || s.position != sweepPosition{}
	s.position = sweepPosition{}
	if len(keyless) == sweepPage {
		s.position.number = keyless[sweepPage-1].number
	}
	if len(keyed) == sweepPage { // The next page skips the rest of the last entity.
		s.position.entity = keyed[sweepPage-1].entity
	}
	return nil
}

// reportHeads calls found for the first output of each lane. Headers are sorted by entity and number.
func reportHeads(headers []header, found func(header)) {
	for i, h := range headers {
		h.isHead = i == 0 || h.lane() != headers[i-1].lane()
		if h.isHead {
			found(h)
		}
	}
}

func (s *scanner) readTail(ctx context.Context, now time.Time, found func(header)) (more bool, err error) {
	headers, err := s.table.readFrom(ctx, s.tail, tailPage)
	if err != nil || len(headers) == 0 {
		return false, err
	}
	last := headers[len(headers)-1].number
	s.gaps = append(s.gaps, gap{span{s.tail, last}, now})
	s.tail = last + 1
	s.markSeen(headers, now, found)
	return len(headers) == tailPage, nil
}

func (s *scanner) readGaps(ctx context.Context, now time.Time, maxAge time.Duration, found func(header)) (bool, error) {
	var spans []span
	for _, g := range s.gaps {
		if now.Sub(g.since) <= maxAge {
			spans = append(spans, g.span)
		}
	}
	if len(spans) == 0 {
		return false, nil
	}
	headers, err := s.table.readSpans(ctx, spans, tailPage)
	if err != nil {
		return false, err
	}
	slices.SortFunc(headers, byNumber)
	s.markSeen(headers, now, found)
	return len(headers) == tailPage, nil
}

// markSeen reports headers, which are sorted and lie within gaps, and cuts their numbers out of the gaps.
func (s *scanner) markSeen(headers []header, now time.Time, found func(header)) {
	var remaining []gap
	for _, g := range s.gaps {
		for ; len(headers) > 0 && headers[0].number <= g.span.to; headers = headers[1:] {
			h := headers[0]
			if h.reserved() {
				continue
			}
			if h.consumer == s.consumer {
				found(h)
			}
			if h.number > g.span.from {
				remaining = append(remaining, gap{span{g.span.from, h.number - 1}, now})
			}
			g = gap{span{h.number + 1, g.span.to}, now}
		}
		if g.span.from <= g.span.to && now.Sub(g.since) <= gapLifetime {
			remaining = append(remaining, g)
		}
	}
	s.gaps = remaining[max(0, len(remaining)-maxGaps):]
}

func byNumber(a, b header) int { return cmp.Compare(a.number, b.number) }
