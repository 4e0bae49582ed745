package foreign

import (
	"context"
	"fmt"
	"reflect"
	"runtime"
	"strings"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
)

// maxFrames bounds the search of a handler's stack.
const maxFrames = 256

const problemInside = "Watermill's %s would run inside the transaction, where it can commit half an effect or two: " +
	"add it first, or use NewFailureHandling for retries and a poison queue" + plain.HintOrderOfCalls

// unsafeInside lists Watermill's middlewares that are unsafe inside a transaction, because they repeat a call or hide
// its failure. They are recognized by source file, because a closure's name depends on where it was inlined.
var unsafeInside = map[string]string{
	"retry.go":         "Retry",
	"poison.go":        "PoisonQueue",
	"ignore_errors.go": "IgnoreErrors",
	"deduplicator.go":  "Deduplicator",
	"duplicator.go":    "Duplicator",
}

// middlewareIn returns the name of the [unsafeInside] middleware that a source file defines, or "".
func middlewareIn(path string) string {
	if module, file, _ := strings.Cut(path, "/message/router/middleware/"); strings.Contains(module, "watermill") {
		return unsafeInside[file]
	}
	return ""
}

// MiddlewareOf returns the name of the [unsafeInside] middleware that has made handler, or "".
func MiddlewareOf(handler message.HandlerFunc) string {
	function := runtime.FuncForPC(CodeOf(handler))
	if function == nil {
		return ""
	}
	path, _ := function.FileLine(CodeOf(handler))
	return middlewareIn(path)
}

// CodeOf returns the address of the code of handler.
func CodeOf(handler message.HandlerFunc) uintptr { return reflect.ValueOf(handler).Pointer() }

// Inside is the part of a handler's chain that runs within the transaction. Only its first function can be seen in
// advance. The others are on the stack when the handler first asks for its transaction.
type Inside struct {
	*plain.Common
	Next message.HandlerFunc

	// problem says why the chain is unsafe. It is nil while the chain is not known, and "" if the chain is safe.
	problem atomic.Pointer[string]
}

// NewInside returns the chain that begins with next, for the middleware that common describes.
func NewInside(common *plain.Common, next message.HandlerFunc) *Inside {
	in := &Inside{Common: common, Next: next}
	if culprit := MiddlewareOf(next); culprit != "" {
		in.problem.Store(new(fmt.Sprintf(problemInside, culprit)))
	}
	return in
}

// Refusal returns an error if the chain is known to be unsafe.
func (in *Inside) Refusal() error {
	if problem := in.problem.Load(); problem != nil && *problem != "" {
		return in.Refuse(*problem)
	}
	return nil
}

// CallInnerChain runs the middlewares and the handler inside the transaction. If a middleware turns out to be unsafe, it
// returns a refusal, which rolls the attempt back. [readStack] recognizes this method by its name.
func (in *Inside) CallInnerChain(msg *message.Message) ([]*message.Message, error) {
	if in.problem.Load() == nil {
		msg.SetContext(&stackReader{Context: msg.Context(), inside: in})
	}
	outputs, isPoisoned, err := executor.CallAndWatchPoison(in.Next, msg)
	if isPoisoned && in.Refusal() == nil {
		// The stack has not shown this PoisonQueue. The refusal lasts, or each further attempt would add a dead letter.
		in.problem.Store(new(executor.ProblemPoisonedInside))
	}
	if refusal := in.Refusal(); refusal != nil {
		return nil, refusal
	}
	return outputs, err
}

// stackReader is a context that searches the caller's stack for unsafe middlewares when it is asked for the transaction.
type stackReader struct {
	context.Context //nolint:containedctx // It is a context.
	inside          *Inside
}

func (r *stackReader) Value(key any) any {
	if core.IsTxKey(key) {
		switch stack := readStack(); {
		case len(stack.inside) > 0:
			r.inside.problem.Store(new(fmt.Sprintf(problemInside, stack.inside[0])))
		case stack.hasTransaction:
			r.inside.problem.CompareAndSwap(nil, new(""))
		}
	}
	return r.Context.Value(key)
}

// callers has the middlewares of [unsafeInside] that are on a goroutine's stack, the innermost first.
type callers struct {
	all    []string
	inside []string // The middlewares inside the transaction, which [Inside.CallInnerChain] has called.

	// hasTransaction says that [Inside.CallInnerChain] is on the stack. It is false on another goroutine, such as that of
	// a handler to which GoChannel has passed the context.
	hasTransaction bool
}

// Callers returns the names of the [unsafeInside] middlewares on the caller's stack, the innermost first.
func Callers() []string { return readStack().all }

func readStack() (found callers) {
	var counters [maxFrames]uintptr
	frames := runtime.CallersFrames(counters[:runtime.Callers(0, counters[:])])
	for more := true; more; {
		var frame runtime.Frame
		frame, more = frames.Next()
		if strings.HasSuffix(frame.Function, "/foreign.(*Inside).CallInnerChain") {
			found.inside, found.hasTransaction = found.all, true
		} else if name := middlewareIn(frame.File); name != "" {
			found.all = append(found.all, name)
		}
	}
	return found
}
