package joindb

import (
	"fmt"
	"path"
	"reflect"
	"runtime"
	"slices"
	"strings"
)

const (
	nearFrames = 32  // They reach past a query layer to its caller.
	allFrames  = 128 // They reach past a handler to [Call.Run].
)

// module is the start of the names of this library's functions.
var module = strings.TrimSuffix(reflect.TypeFor[Call]().PkgPath(), "internal/joindb")

// goroutineNumber reads the first line of the calling goroutine's stack trace. That is slow.
func goroutineNumber() string {
	var trace [32]byte
	number, _, _ := strings.Cut(string(trace[:runtime.Stack(trace[:], false)]), "[")
	return number
}

// stack has the return addresses of a goroutine, the innermost first.
type stack []uintptr

func readStack(limit int) stack {
	addresses := make(stack, limit)
	return addresses[:runtime.Callers(1, addresses)]
}

// userFrames leaves out the frames of database/sql and of this library.
func (s stack) userFrames() (found []runtime.Frame) {
	isLeftOut := func(function string) bool {
		return slices.ContainsFunc([]string{"database/sql.", module + "internal/", module + "middleware."},
			func(prefix string) bool { return strings.HasPrefix(function, prefix) })
	}
	frames := runtime.CallersFrames(s)
	for more := len(s) > 0; more; {
		var frame runtime.Frame
		if frame, more = frames.Next(); !isLeftOut(frame.Function) {
			found = append(found, frame)
		}
	}
	return found
}

// isInStatement reports whether the caller is a driver's hook for a savepoint's statement, which a rollback waits for.
func isInStatement() bool {
	return slices.ContainsFunc(readStack(allFrames), func(address uintptr) bool {
		return runtime.FuncForPC(address-1).Name() == module+"internal/joindb.(*savepoint).run"
	})
}

// isOwn reports whether frame is not that of a dependency.
func isOwn(frame runtime.Frame) bool {
	return !strings.Contains(frame.File, "@v") && !strings.Contains(frame.File, "/vendor/")
}

// place returns the files and lines of the user's code in s. It names those of dependencies only if there are no others.
func (s stack) place() string {
	const maxLines = 12
	var own, all []string
	for _, frame := range s.userFrames() {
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

// isCallingBack takes the stack that has begun a savepoint, and reports whether the caller is that savepoint's own code.
//
// Once database/sql has rolled a transaction back, it tells the driver of no later Commit or Rollback. So only the stack
// shows whether the repository is still inside its transaction, and only in the usual form InTx(ctx, func() {...}): the
// user's function that began the savepoint has not returned, and the call that led there runs a function literal of its caller.
// Code between BeginTx and Commit in one function looks the same as code after a Rollback, which must go on working.
func (s stack) isCallingBack() bool {
	then, now := s.userFrames(), readStack(allFrames).userFrames()
	beginner := slices.IndexFunc(then, isOwn)
	isBeginner := func(frame runtime.Frame) bool { return frame.Function == then[beginner].Function }
	if beginner < 0 || !slices.ContainsFunc(now, isBeginner) {
		return false
	}
	for i, caller := range then {
		isLiteral := func(frame runtime.Frame) bool { return strings.HasPrefix(frame.Function, caller.Function+".") }
		j := slices.IndexFunc(now, func(frame runtime.Frame) bool { return frame.PC == caller.PC })
		if j >= 0 && slices.ContainsFunc(now[:j], isLiteral) && !slices.ContainsFunc(then[:i], isLiteral) {
			return true
		}
	}
	return false
}

// mark calls f below frames that spell number in binary, so that [stack.findMark] can read it without any context. The
// number must be positive.
//
//go:noinline
func mark(number int, f func()) {
	switch {
	case number == 0:
		f()
	case number%2 == 0:
		markZero(number/2, f)
	default:
		markOne(number/2, f)
	}
}

//go:noinline
func markZero(rest int, f func()) { mark(rest, f) }

//go:noinline
func markOne(rest int, f func()) { mark(rest, f) }

// digitFrames has the return addresses in markZero and markOne.
var digitFrames = func() (addresses stack) {
	addresses = make(stack, 2)
	const skipped = 3 // runtime.Callers, the function literal and mark
	markZero(0, func() { runtime.Callers(skipped, addresses[:1]) })
	markOne(0, func() { runtime.Callers(skipped, addresses[1:]) })
	return addresses
}()

// findMark returns the number of the innermost [mark] and the frames within it, or 0 and s.
func (s stack) findMark() (number int, within stack) {
	first := slices.Index(s, digitFrames[1])
	for i := first; i >= 0 && i < len(s); i += 2 { // Each second frame is that of mark.
		digit := slices.Index(digitFrames, s[i])
		if digit < 0 {
			return number, s[:first]
		}
		number = 2*number + digit
	}
	return 0, s
}
