package joindb

import (
	"slices"
	"sync"
)

const strayWrite = " without its message's context, so every attempt would repeat the write: pass that context, " +
	"or use the pool itself if the write must outlast a rollback. It is at "

// running maps each goroutine that is in a handler to its call. Only so can a write without the handler's context be
// traced to the handler.
var running = struct {
	sync.Mutex
	byGoroutine map[string]*Call
}{byGoroutine: map[string]*Call{}}

// swapRunning replaces the call of a goroutine. Nil stands for none.
func swapRunning(goroutine string, call *Call) (previous *Call) {
	running.Lock()
	defer running.Unlock()
	previous, running.byGoroutine[goroutine] = running.byGoroutine[goroutine], call
	if call == nil {
		delete(running.byGoroutine, goroutine)
	}
	return previous
}

// Goroutine identifies the calling goroutine for [Call.Run], or returns "" if nothing needs that yet. Each frame of the stack
// makes it slower, so call it once, where the goroutine starts.
func Goroutine() string {
	if !handles.isUsed.Load() {
		return ""
	}
	return goroutineNumber()
}

// Run calls the handler of c. It passes warn each of the handler's mistakes with the handle, as often as that occurs. The
// text ends with the place in the code. Warn must be safe for concurrent use. Goroutine is the caller's [Goroutine], or "".
func (c *Call) Run(goroutine string, warn func(warning string), handler func()) {
	c.warn = warn
	if goroutine == "" {
		// An earlier handler of the transaction may have opened the first handle.
		goroutine = Goroutine()
	}
	if goroutine != "" {
		outer := swapRunning(goroutine, c) // A handler may call another protected handler.
		defer swapRunning(goroutine, outer)
	}
	handler()
}

// WatchHandlers makes [RefuseStray] work in a program that opens no handle.
func WatchHandlers() { handles.isUsed.Store(true) }

// RefuseIfStray is called for a statement that goes to the pool. It refuses a write on the goroutine of a handler.
func (e Entry) RefuseIfStray(query string) error {
	word, rest := nextWord(query)
	if slices.Contains(writingWords, word) || word == "WITH" && writeInWith.MatchString(rest) {
		return RefuseStray("the handler writes through " + string(e) + strayWrite)
	}
	return nil
}

// RefuseStray returns an error if the caller is on the goroutine of a handler, whose message then waits. Its text is the
// problem, followed by the place in the code.
func RefuseStray(problem string) error {
	within, isHandler := stackWithin("(*Call).Run")
	if !isHandler {
		// Return early, so that writes outside handlers do not pay for the slower goroutineNumber.
		return nil
	}
	goroutine := goroutineNumber()
	running.Lock()
	call := running.byGoroutine[goroutine]
	running.Unlock()
	// The call is nil while a panic unwinds, because Run stays on the stack until the panic is recovered.
	if call == nil {
		return nil
	}
	problem += within.place()
	// Warn too, because the handler may replace the error by one of its own.
	call.warn(problem)
	return call.refuse(mistakeError{problem: problem})
}
