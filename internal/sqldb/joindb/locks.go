package joindb

import (
	"regexp"
	"slices"
	"strings"
)

const (
	unlockRemedy = "use SELECT FOR UPDATE or pg_advisory_xact_lock instead, or take the lock on the pool itself if it " +
		"protects no rows. It is at "
	warnUnlock = "the handler releases a session's lock before its message commits, so the lock's next holder reads " +
		"old rows and can lose updates: " + unlockRemedy
	unlockAfterWrite = "the handler writes under a session's lock, and releases it before its message commits, so the " +
		"lock's next holder would read old rows and lose updates: " + unlockRemedy
)

var (
	lock   = regexp.MustCompile(`(?i)\b(pg_(try_)?advisory_lock\w*|get_lock)\s*\(`)
	unlock = regexp.MustCompile(`(?i)\b(pg_advisory_unlock\w*|release_lock|release_all_locks)\s*\(`)
)

// lockWatch follows the advisory and named locks of a handler. Only the holder of the turn may use it.
type lockWatch struct {
	held   int
	writes *writeWatch // since the first of the held locks was taken; nil if none is held
}

// watchLocks refuses a handler that releases a session's lock under which it has written. If the handle has seen no such
// write, it only warns: the lock may protect something else, or the write may have bypassed the handle.
//
// The statement runs all the same, so that the lock does not stay with the session.
func (c *Call) watchLocks(query string) {
	w := &c.locks
	if w.writes != nil {
		w.writes.note(query)
	}
	// Matching the regular expressions against every query would be slow.
	mayLock := strings.Contains(query, "lock") || strings.Contains(query, "LOCK") || strings.Contains(query, "Lock")
	if c.warn == nil || !mayLock {
		return
	}
	switch word, _ := nextWord(query); {
	case slices.Contains(writingWords, word):
		// Some query layers put the arguments into the SQL, so users' data could match.
	case unlock.MatchString(query):
		if w.writes != nil && w.writes.isLikely() {
			_ = c.refuse(mistakeError{problem: unlockAfterWrite + callersPlace()})
		} else {
			c.warn(warnUnlock + callersPlace())
		}
		if w.held--; w.held <= 0 {
			*w = lockWatch{}
		}
	case lock.MatchString(query):
		if w.held++; w.writes == nil {
			w.writes = &writeWatch{}
		}
	}
}
