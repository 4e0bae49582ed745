package plain

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"runtime"
	"strings"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
)

// maxFrames bounds the search of a handler's stack.
const maxFrames = 256

// unsafeInside has Watermill's middlewares that repeat a call or hide its failure, by their source file. The name of a
// closure depends on where it was inlined.
var unsafeInside = map[string]string{
	"retry.go":         "Retry",
	"poison.go":        "PoisonQueue",
	"ignore_errors.go": "IgnoreErrors",
	"deduplicator.go":  "Deduplicator",
	"duplicator.go":    "Duplicator",
}

// problemWithFile returns why the code of a source file must not run inside a transaction, or "".
func problemWithFile(path string) string {
	module, file, _ := strings.Cut(path, "/message/router/middleware/")
	if name := unsafeInside[file]; name != "" && strings.Contains(module, "watermill") {
		return fmt.Sprintf(problemInside, name)
	}
	return ""
}

func codeOf(handler message.HandlerFunc) uintptr { return reflect.ValueOf(handler).Pointer() }

// inside is the part of a handler's chain that runs within the transaction. Only its first function can be seen in
// advance. The others are on the stack when the handler first asks for its transaction.
type inside struct {
	*Common
	next message.HandlerFunc

	// problem is nil while the chain is not known, and "" if it is safe.
	problem atomic.Pointer[string]
}

func newInside(common *Common, next message.HandlerFunc) *inside {
	in, code := &inside{Common: common, next: next}, codeOf(next)
	if function := runtime.FuncForPC(code); function != nil {
		path, _ := function.FileLine(code)
		if problem := problemWithFile(path); problem != "" {
			in.problem.Store(&problem)
		}
	}
	return in
}

// refusal returns an error if the chain is known to be unsafe.
func (in *inside) refusal() error {
	if problem := in.problem.Load(); problem != nil && *problem != "" {
		return in.refuse(*problem)
	}
	return nil
}

// These are metadata fields that Watermill's PoisonQueue sets on a message that it takes.
const (
	poisonedReason     = "reason_poisoned"
	poisonedHandler    = "handler_poisoned"
	poisonedSubscriber = "subscriber_poisoned"
)

var errPoisonedInside = errors.New("middleware: a PoisonQueue inside the transaction has taken the message")

// call runs the chain. If that turns out to be unsafe, its error rolls the attempt back.
//
// The stack shows only the middlewares around the code that asks for the transaction, if any code does. A PoisonQueue
// further inside turns a failure into a success, whose key would commit. It is recognized by the fields that it sets on
// the handler's copy of the message.
func (in *inside) call(msg *message.Message) ([]*message.Message, error) {
	handler := message.HandlerNameFromCtx(msg.Context())
	if in.problem.Load() == nil {
		msg.SetContext(&stackReader{Context: msg.Context(), inside: in})
	}
	if msg.Metadata[poisonedHandler] == handler { // A requeued message must not look newly poisoned.
		delete(msg.Metadata, poisonedSubscriber)
	}
	outputs, err := in.next(msg)
	if refusal := in.refusal(); refusal != nil {
		return nil, refusal
	}
	_, isPoisoned := msg.Metadata[poisonedSubscriber]
	if err == nil && isPoisoned && msg.Metadata[poisonedHandler] == handler {
		return nil, fmt.Errorf("%w: %s", errPoisonedInside, msg.Metadata[poisonedReason])
	}
	return outputs, err
}

// stackReader is a context that looks at who asks it for the transaction.
type stackReader struct {
	context.Context //nolint:containedctx // It is a context.
	inside          *inside
}

func (r *stackReader) Value(key any) any {
	if core.IsTxKey(key) {
		switch problem, isInside := problemWithStack(); {
		case problem != "":
			r.inside.problem.Store(&problem)
		case isInside:
			r.inside.problem.CompareAndSwap(nil, &problem)
		}
	}
	return r.Context.Value(key)
}

// problemWithStack examines the functions between [inside.call] and its own caller. It reports false on another
// goroutine, such as that of a handler to which GoChannel has passed the context.
func problemWithStack() (problem string, isInside bool) {
	var callers [maxFrames]uintptr
	frames, found := runtime.CallersFrames(callers[:runtime.Callers(0, callers[:])]), ""
	for more := true; more; {
		var frame runtime.Frame
		frame, more = frames.Next()
		if strings.HasSuffix(frame.Function, "/plain.(*inside).call") {
			problem, isInside = found, true
		} else if found == "" {
			found = problemWithFile(frame.File)
		}
	}
	return problem, isInside
}
