package broker

import (
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
)

// On RabbitMQ, a key's dead letters are not always stored in the order in which they failed. Each scan copies the queue
// to its own back, so new dead letters arrive between older ones. A killed call leaves the queue rotated halfway, and can
// leave two copies of one batch, far apart. A dead letter that is stored ahead of an older one must wait for its turn,
// either in memory or for another scan. This file keeps those further scans few.

// ranksByKey has the ranks of the dead letters that are still to be visited, by partition key and in the order of their
// turns. The copies of a dead letter have the same rank.
type ranksByKey map[string][]string

// take removes a dead letter if it is the next of its key, and reports whether it was.
func (r ranksByKey) take(key, rank string) bool {
	ranks := r[key]
	if len(ranks) == 0 || ranks[0] != rank {
		return false
	}
	if r[key] = ranks[1:]; len(ranks) == 1 {
		delete(r, key)
	}
	return true
}

// repeatBatches returns the order in which a key's sorted ranks are removed. Consecutive dead letters with copies are
// repeated as a whole: 1 2 2 3 3 4 becomes 1 2 3 2 3 4. To alternate between the two places that hold the copies would
// cost a scan each time. A requeue publishes only the first copy, so handlers still get 1 2 3 4.
//
// The copies must not simply come last. If the call ended before them, the next requeue would send only old events.
func repeatBatches(sorted []string) (turns []string) {
	if len(sorted) < 2 {
		return sorted
	}
	var copies []string
	for i, rank := range sorted {
		isCopy, hasCopy := i > 0 && sorted[i-1] == rank, i+1 < len(sorted) && sorted[i+1] == rank
		switch {
		case isCopy:
			copies = append(copies, rank)
		case hasCopy:
			turns = append(turns, rank)
		default:
			turns, copies = append(append(turns, repeatBatches(copies)...), rank), nil
		}
	}
	return append(turns, repeatBatches(copies)...)
}

// fingerprint is equal only for the copies of one dead letter. The ID alone would not prove that: it is a header, which
// a handler of the poison queue can pass on to other messages.
type fingerprint [sha256.Size]byte

func fingerprintOf(l DeadLetter) fingerprint {
	return sha256.Sum256(fmt.Appendf(nil, "%q %q %q %x", l.ID, l.Message.UUID, l.Message.Metadata, sha256.Sum256(l.Message.Payload)))
}

// earlyBytes limits the memory of [earlyLetters].
const earlyBytes = 4 * pageBytes

// earlyLetters holds the dead letters that a listing's scan has met before their turn. Without it, the arrivals during
// each scan would cost every later listing another scan, so that each listing would take twice as long as the last.
//
// A requeue or discard cannot use it, because a dead letter can be removed only with its page. Those calls need about
// one more scan for each earlier scan during which a selected key got new dead letters.
type earlyLetters struct {
	byRank []*storedLetter
	bytes  int
}

// keep adds a dead letter. At the limit it drops the newest ones, which are due last. A later scan meets them again.
func (e *earlyLetters) keep(letter storedLetter) {
	i, _ := e.search(letter.rank)
	e.byRank, e.bytes = slices.Insert(e.byRank, i, &letter), e.bytes+letter.memory()
	for e.bytes > earlyBytes {
		e.remove(len(e.byRank) - 1)
	}
}

// takeNext returns the kept dead letters of a key whose turn has come, and removes them from pending too.
func (e *earlyLetters) takeNext(pending ranksByKey, key string) (due []storedLetter) {
	for len(pending[key]) > 0 {
		i, isKept := e.search(pending[key][0])
		if !isKept || !pending.take(e.byRank[i].Key, e.byRank[i].rank) {
			break
		}
		due = append(due, *e.byRank[i])
		e.remove(i)
	}
	return due
}

func (e *earlyLetters) search(rank string) (index int, isKept bool) {
	return slices.BinarySearchFunc(e.byRank, rank, func(l *storedLetter, rank string) int { return strings.Compare(l.rank, rank) })
}

func (e *earlyLetters) remove(index int) {
	e.bytes -= e.byRank[index].memory()
	e.byRank = slices.Delete(e.byRank, index, index+1)
}

// memory estimates the bytes that a dead letter occupies. For a small one, most of them are its structs and its map.
func (l storedLetter) memory() int {
	const perMessage, perField = 640, 64
	return messageSize(l.Message) + perMessage + perField*len(l.Message.Metadata)
}
