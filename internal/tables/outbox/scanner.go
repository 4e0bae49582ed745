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

	// The tail starts at rows that are lookBack old, and at least minLookBack numbers before the table's end, so that
	// it records the gaps that still open transactions will fill.
	lookBack    = time.Minute
	minLookBack = 4 * tailPage
)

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
//   - The sweep cycles through the consumer's entities: once at full speed, and then one page a second. It finds
//     everything else, such as rows from before the tail's start and an operator's retry.
//
// What the scanner finds is only a hint. The order of outputs does not depend on it; see [job].
type scanner struct {
	table    *Table
	consumer string
	large    bool

	position  sweepPosition
	nextSweep time.Time
	sweeps    int

	// Each is true until the sweep has once read all outputs of its kind: those without an entity, and those with one.
	unreadKeyless, unreadKeyed bool

	tail      int64     // The next number to read.
	tailRead  time.Time // When it was last read.
	tailStamp int64     // No row behind the tail has a later stamp, unless its number was reused.

	gaps   gapList
	review *span // While the older gaps are being reread, the numbers that remain to be read.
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
		if s.large {
			s.table.watchSize(ctx, 0)
		}
		return s.large, nil
	}
	if now.Sub(s.tailRead) > lookBack {
		if err := s.start(ctx, now); err != nil {
			return false, err
		}
	}
	if err := s.sweep(ctx, now, found); err != nil {
		return false, err
	}
	seen := func(h header) {
		// Leave an output without an entity to the sweep's first cycle. Otherwise it would overtake older outputs that
		// the sweep has not reached yet.
		leftToSweep := h.entity == "" && s.unreadKeyless && h.number > s.position.number
		if h.consumer == s.consumer && !leftToSweep {
			found(h)
		}
	}
	if err := s.readGaps(ctx, now, seen); err != nil {
		return false, err
	}
	more, err = s.readTail(ctx, now, seen)
	return more || s.review != nil || s.unreadKeyless || s.unreadKeyed, err
}

// start puts the tail near the end of the table, so that it does not read the backlogs of other consumers.
func (s *scanner) start(ctx context.Context, now time.Time) error {
	last, err := s.table.lastNumber(ctx)
	if err != nil {
		return err
	}
	stamp, distance := s.table.now().UnixMicro(), int64(minLookBack)
	for ; distance < last; distance *= 2 {
		headers, err := s.table.readFrom(ctx, last-distance, 1)
		if err != nil {
			return err
		}
		if len(headers) == 0 || stamp-headers[0].stamp > lookBack.Microseconds() {
			break
		}
	}
	unread := distance < last // If the tail starts at 0, it reads every row, and the sweep need not hurry.
	*s = scanner{
		table: s.table, consumer: s.consumer, large: true, nextSweep: now, unreadKeyless: unread, unreadKeyed: unread,
		tail: max(0, last-distance), tailRead: now, tailStamp: stamp,
	}
	return nil
}

// sweep reads the next page of outputs without an entity, and the next page of outputs with one, if it is time to. Once
// a second it also chooses which older gaps to reread.
func (s *scanner) sweep(ctx context.Context, now time.Time, found func(header)) (err error) {
	isTime, wasAtStart := !now.Before(s.nextSweep), s.position == sweepPosition{}
	var keyless, keyed []header
	if isTime || s.unreadKeyless {
		keyless, err = s.table.readKeylessAfter(ctx, s.consumer, s.position.number, sweepPage)
		if err != nil {
			return err
		}
		reportHeads(keyless, found)
		s.position.number = continuation(keyless).number
		s.unreadKeyless = s.unreadKeyless && len(keyless) == sweepPage
	}
	if isTime || s.unreadKeyed {
		keyed, err = s.table.readEntitiesAfter(ctx, s.consumer, s.position.entity, sweepPage)
		if err != nil {
			return err
		}
		reportHeads(keyed, found)
		s.position.entity = continuation(keyed).entity // The next page skips the rest of that entity.
		s.unreadKeyed = s.unreadKeyed && len(keyed) == sweepPage
	}
	if isTime {
		s.large = len(keyless)+len(keyed) >= smallBacklog || !wasAtStart
		s.nextSweep = now.Add(sweepInterval)
		s.scheduleReview(now)
	}
	return nil
}

// continuation returns the output after which the sweep continues. It is empty at the end of a cycle.
func continuation(page []header) header {
	if len(page) < sweepPage {
		return header{}
	}
	return page[sweepPage-1]
}

// reportHeads calls found for the first output of each stream. Headers are sorted by entity and number.
func reportHeads(headers []header, found func(header)) {
	for i, h := range headers {
		h.isHead = i == 0 || h.stream() != headers[i-1].stream()
		if h.isHead {
			found(h)
		}
	}
}

func (s *scanner) readTail(ctx context.Context, now time.Time, seen func(header)) (more bool, err error) {
	headers, err := s.table.readTail(ctx, s.tail, tailPage)
	if err != nil {
		return false, err
	}
	s.tailRead = now
	if len(headers) >= smallBacklog {
		s.table.watchSize(ctx, 0)
	}
	if len(headers) == 0 {
		return false, nil
	}
	if first := headers[0]; first.number < s.tail && first.stamp > s.tailStamp {
		// This row was stored after the tail had passed its number, so a failover or a restore has set the numbers
		// back.
		s.tail = max(0, first.number-tailPage)
		s.gaps = s.gaps.before(s.tail)
		return true, nil
	}
	last := headers[len(headers)-1].number
	if last < s.tail {
		return false, nil
	}
	s.tailStamp = max(s.tailStamp, s.table.now().UnixMicro())
	for _, h := range headers {
		s.tailStamp = max(s.tailStamp, h.stamp)
	}
	s.gaps = append(s.gaps, gap{span{s.tail, last}, now}).fill(headers, seen).newest(maxGaps)
	s.tail = last + 1
	return len(headers) == tailPage, nil
}

func (s *scanner) scheduleReview(now time.Time) {
	if s.review != nil {
		return
	}
	s.sweeps++
	s.gaps = s.gaps.since(now.Add(-gapLifetime))
	if due := s.gaps.since(now.Add(-gapAge(s.sweeps))); len(due) > 0 {
		s.review = &span{due[0].span.from, s.tail}
	}
}

// readGaps looks for late commits: in the next page of older gaps if a review is under way, or else in the newest gaps.
func (s *scanner) readGaps(ctx context.Context, now time.Time, seen func(header)) error {
	review := s.review
	if review == nil {
		recent := s.gaps.since(now.Add(-recentGap)).newest(maxRecentGaps)
		if len(recent) == 0 {
			return nil
		}
		review = &span{recent[0].span.from, s.tail}
	}
	spans := s.gaps.spans(review.from)
	if len(spans) == 0 {
		s.review = nil
		return nil
	}
	headers, err := s.table.readSpans(ctx, spans, tailPage)
	if err != nil {
		return err
	}
	s.gaps = s.gaps.fill(headers, seen)
	review.from = spans[len(spans)-1].to + 1
	if len(headers) == tailPage {
		review.from = headers[tailPage-1].number + 1
	}
	if review.from >= review.to || s.gaps.index(review.from) == len(s.gaps) {
		s.review = nil
	}
	return nil
}

func byNumber(a, b header) int { return cmp.Compare(a.number, b.number) }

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

// gapAge returns the age of the oldest gaps to reread in the nth second. Gaps up to 8 s old are read every second,
// those up to 16 s old every 2 s, those up to 32 s old every 4 s, and so on. So a late commit is found within a second,
// or within a quarter of its delay.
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

// since returns the gaps that the tail passed at or after t.
func (gaps gapList) since(t time.Time) gapList {
	at, _ := slices.BinarySearchFunc(gaps, t, func(g gap, t time.Time) int { return g.since.Compare(t) })
	return gaps[at:]
}

func (gaps gapList) newest(n int) gapList { return gaps[max(0, len(gaps)-n):] }

// spans returns the gaps from a number on as up to spansPerRead ranges, for one query. It merges gaps that are close.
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

// before returns the parts of the gaps that lie below number.
func (gaps gapList) before(number int64) gapList {
	at := gaps.index(number)
	if at < len(gaps) && gaps[at].span.from < number {
		gaps[at].span.to = number - 1
		at++
	}
	return gaps[:at]
}
