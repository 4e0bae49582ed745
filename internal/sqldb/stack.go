package sqldb

// GrowStack gives a new goroutine the stack that a driver needs, while there are few frames to move.
// Otherwise the runtime doubles it two or three times, deep in the driver's calls.
func GrowStack() { reserve(false) }

// reserve has a large frame. The stack grows on entry, and leaving the frame unused saves clearing it.
//
//go:noinline
func reserve(use bool) {
	if use {
		var frame [8 << 10]byte
		keep(&frame[0])
	}
}

//go:noinline
func keep(*byte) {}
