package outbox

import (
	"cmp"
	"slices"
	"time"
)

const (
	maxGaps     = 1 << 16
	gapLifetime = 512 * time.Second

	// The newest gaps are read at every poll.
	recentGap     = 2 * time.Second
	maxRecentGaps = 128

	spansPerRead = 256

	// Gaps with fewer than this many numbers between them are read as one span, which is cheaper than two.
	spanDistance = 4
)

// span is an inclusive range of output numbers.
type span struct{ from, to int64 }

// gap is a span that the tail has passed without seeing its rows: they were deleted, reserved or not yet committed.
type gap struct {
	span  span
	since time.Time
}

// gapList is sorted by number, and so from old to new.
type gapList []gap

// gapAge returns the age up to which gaps are read in the nth second: 8 s in each, 16 s in every second one, 32 s in
// every fourth, and so on. So a commit is found within a second, or within a quarter of the time that it was late.
func gapAge(n int) time.Duration {
	age := 8 * time.Second
	for ; n%2 == 0 && age < gapLifetime; n /= 2 {
		age *= 2
	}
	return age
}

// index returns the position of the first gap that ends at number or later.
func (gaps gapList) index(number int64) int {
	at, _ := slices.BinarySearchFunc(gaps, number, func(g gap, n int64) int { return cmp.Compare(g.span.to, n) })
	return at
}

// since returns the gaps that were passed at or after a time.
func (gaps gapList) since(t time.Time) gapList {
	at, _ := slices.BinarySearchFunc(gaps, t, func(g gap, t time.Time) int { return g.since.Compare(t) })
	return gaps[at:]
}

func (gaps gapList) newest(n int) gapList { return gaps[max(0, len(gaps)-n):] }

// spans returns what one statement reads of the gaps from a number on.
func (gaps gapList) spans(from int64) []span {
	var spans []span
	for _, g := range gaps[gaps.index(from):] {
		last := len(spans) - 1
		switch {
		case last >= 0 && g.span.from-spans[last].to <= spanDistance:
			spans[last].to = g.span.to
		case len(spans) == spansPerRead:
			return spans
		default:
			spans = append(spans, span{max(from, g.span.from), g.span.to})
		}
	}
	return spans
}

// fill cuts the unreserved outputs among headers, which are sorted, out of the gaps. It calls seen for each of them
// that was in a gap.
func (gaps gapList) fill(headers []header, seen func(header)) gapList {
	if len(headers) == 0 {
		return gaps
	}
	start := gaps.index(headers[0].number)
	end := min(gaps.index(headers[len(headers)-1].number)+1, len(gaps))
	var remaining []gap
	for _, g := range gaps[start:end] {
		for ; len(headers) > 0 && headers[0].number <= g.span.to; headers = headers[1:] {
			h := headers[0]
			if h.number < g.span.from || h.reserved() {
				continue
			}
			seen(h)
			if h.number > g.span.from {
				remaining = append(remaining, gap{span{g.span.from, h.number - 1}, g.since})
			}
			g.span.from = h.number + 1
		}
		if g.span.from <= g.span.to {
			remaining = append(remaining, g)
		}
	}
	return slices.Replace(gaps, start, end, remaining...)
}

// before returns the gaps without the numbers from one on.
func (gaps gapList) before(number int64) gapList {
	at := gaps.index(number)
	if at < len(gaps) && gaps[at].span.from < number {
		gaps[at].span.to = number - 1
		at++
	}
	return gaps[:at]
}
