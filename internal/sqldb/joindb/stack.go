package joindb

import (
	"fmt"
	"path"
	"reflect"
	"runtime"
	"slices"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// maxFrames is enough to reach from a statement past its handler to [Call.Run].
const maxFrames = 128

// thisPackage is the start of the names of this package's functions.
var thisPackage = reflect.TypeFor[Call]().PkgPath() + "."

// goroutineNumber reads the first line of the calling goroutine's stack trace. That is slow.
func goroutineNumber() string {
	var trace [32]byte
	number, _, _ := strings.Cut(string(trace[:runtime.Stack(trace[:], false)]), "[")
	return number
}

// stack has the return addresses of a goroutine, the innermost first.
type stack []uintptr

// stackWithin returns the caller's stack up to a function of this package, or all of it and false.
func stackWithin(function string) (_ stack, isWithin bool) {
	addresses, name := make(stack, maxFrames), thisPackage+function
	addresses = addresses[:runtime.Callers(1, addresses)]
	if i := slices.IndexFunc(addresses, func(a uintptr) bool { return runtime.FuncForPC(a-1).Name() == name }); i >= 0 {
		return addresses[:i], true
	}
	return addresses, false
}

// isLeftOut reports whether frame is that of database/sql or of this library.
func isLeftOut(frame runtime.Frame) bool {
	return slices.ContainsFunc([]string{"database/sql.", text.Module + "internal/", text.Module + "middleware.",
		text.Module + "deduplicator.", text.Module + "deduplicator/pgxstore."},
		func(prefix string) bool { return strings.HasPrefix(frame.Function, prefix) })
}

// isInStatement reports whether the caller runs inside a savepoint's statement, as a driver's hook does. Such a caller
// must not wait for a rollback, because the rollback waits for the statement.
func isInStatement() bool {
	_, isWithin := stackWithin("(*savepoint).run")
	return isWithin
}

// isOwn reports whether frame is not that of a dependency.
func isOwn(frame runtime.Frame) bool {
	return !strings.Contains(frame.File, "@v") && !strings.Contains(frame.File, "/vendor/")
}

// callersPlace is [stack.place] for the code between the handler's start and the caller.
func callersPlace() string {
	within, _ := stackWithin("(*Call).Run")
	return within.place()
}

// place returns the files and lines of the user's code in s. It names those of dependencies only if there are no others.
func (s stack) place() string {
	const maxLines = 12
	var own, all []string
	for frames, more := runtime.CallersFrames(s), len(s) > 0; more; {
		var frame runtime.Frame
		if frame, more = frames.Next(); isLeftOut(frame) {
			continue
		}
		line := fmt.Sprint(path.Base(frame.File), ":", frame.Line)
		all = append(all, line)
		if isOwn(frame) {
			own = append(own, line)
		}
	}
	if len(own) == 0 {
		own = all
	}
	return strings.Join(own[:min(len(own), maxLines)], " < ")
}
