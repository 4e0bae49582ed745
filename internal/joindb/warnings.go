package joindb

import (
	"regexp"
	"slices"
	"strings"
	"sync"
)

const (
	warnStray = "the handler writes through middleware.JoinDB without its message's context, so every attempt repeats " +
		"the write: pass that context, or use the pool itself if the write must outlast a rollback. It is at "
	warnUnlock = "the handler releases a session's lock before its message commits, so the lock's next holder reads " +
		"old rows and can lose updates: use SELECT FOR UPDATE or pg_advisory_xact_lock instead. It is at "
)

// running has the calls whose handlers are running. A call's index plus 1 is the [mark] on its handler's stack.
var running struct {
	sync.Mutex
	calls []*Call
}

// Run calls the handler of c. It passes warn each of the handler's mistakes with the handle, as often as that occurs. The
// text ends with the place in the code. Warn must be safe for concurrent use.
func (c *Call) Run(warn func(warning string), handler func()) {
	c.warn = warn
	if !handles.isUsed.Load() {
		handler()
		return
	}
	running.Lock()
	index := slices.Index(running.calls, nil)
	if index < 0 {
		index, running.calls = len(running.calls), append(running.calls, nil)
	}
	running.calls[index] = c
	running.Unlock()
	defer func() {
		running.Lock()
		defer running.Unlock()
		running.calls[index] = nil
	}()
	mark(index+1, handler)
}

var (
	writingWords = []string{"INSERT", "UPDATE", "DELETE", "REPLACE", "MERGE", "TRUNCATE"}
	writeInWith  = regexp.MustCompile(`(?i)\b(insert\s+into|delete\s+from|merge\s+into|update(\s+\S+){1,3}\s+set)\b`)
	unlock       = regexp.MustCompile(`(?i)\b(pg_advisory_unlock\w*|release_lock|release_all_locks)\s*\(`)
)

// warnIfStray is called for a statement that goes to the pool. It warns of a write on the goroutine of a handler.
func warnIfStray(query string) {
	word, rest := nextWord(query)
	if isWrite := slices.Contains(writingWords, word) || word == "WITH" && writeInWith.MatchString(rest); !isWrite {
		return
	}
	number, within := readStack(allFrames).findMark()
	if number == 0 {
		return
	}
	running.Lock()
	call := running.calls[number-1]
	running.Unlock()
	if call != nil { // After a panic, the mark stays on the stack until that is recovered.
		call.warn(warnStray + within.place())
	}
}

// warnIfUnlock is called for a statement that joins c.
func (c *Call) warnIfUnlock(query string) {
	mayUnlock := strings.Contains(query, "lock") || strings.Contains(query, "LOCK") || strings.Contains(query, "Lock")
	if c.warn == nil || !mayUnlock { // The expression alone would be slow.
		return
	}
	// A write can contain users' text, since some query layers put the arguments into it.
	if word, _ := nextWord(query); !slices.Contains(writingWords, word) && unlock.MatchString(query) {
		_, within := readStack(allFrames).findMark()
		c.warn(warnUnlock + within.place())
	}
}
