package sqldb

// GrowStack gives a new goroutine the stack that a driver needs, while there are few frames to move.
// Otherwise the runtime doubles it two or three times, deep in the driver's calls.
//
//go:noinline
func GrowStack() {
	var frame [8 << 10]byte
	keep(&frame[0])
}

//go:noinline
func keep(*byte) {}
