package executor

import "context"

// OrderCheck is what the library does about an event that arrives out of order.
type OrderCheck int

// An event out of order runs like any other, is dropped if it is late, or is held if it is early.
const (
	NoOrderCheck OrderCheck = iota
	DropsLateEvents
	HoldsEarlyEvents
)

// OrderCheckOf returns the check that the message of a running handler has passed. It is for package handlertest.
func OrderCheckOf(ctx context.Context) OrderCheck {
	switch set, ok := ctx.Value(collectorKey{}).(*collector); {
	case ok && set.current.job.identity.position != nil:
		return HoldsEarlyEvents
	case ok && set.current.job.identity.version != nil:
		return DropsLateEvents
	}
	return NoOrderCheck
}
