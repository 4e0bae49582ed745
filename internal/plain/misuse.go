package plain

import (
	"context"
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"
)

// Set-ups that are refused, each with its remedy.
const (
	problemNoName = "the message has no handler name, under which its key and version are stored: " +
		"add the handler to a Router with a name that is not empty"
	problemPlugin = "the plugin middleware.Deduplicate protects this handler already: " +
		"remove the middleware, or give each its own handlers with middleware.Handlers"
	problemAcked = "the message was acked before its effect, so a crash or an outage loses it: " +
		"remove Watermill's InstantAck, or the middleware that acks"
	problemInside = "Watermill's %s would run inside the transaction, where it can commit half an effect or two: " +
		"add it first; middlewares of a router and of its handlers run in the order in which they were added"
	problemTwoKeys = "the handler has this middleware twice: add it to the router or to the handler, not to both"
	problemOrder   = "it runs inside the transaction of NewStaleRejection, which would commit without the key: " +
		"add NewDeduplication first"
	problemTwoVersions = "the handler compares versions twice, which would drop every event as stale: " +
		"keep one NewStaleRejection or RejectStale"
	problemTwoStores = "its store is not that of NewDeduplication, whose transaction it joins: give both the same store"
	problemNoOutbox  = "the handler has returned messages, which are lost if their publish fails after the commit: " +
		"add the option middleware.Outbox"
	problemLaneInside = "it runs inside a transaction, and would release its lane before the commit: " +
		"add it before NewDeduplication and NewStaleRejection"
	problemTwoLanes = "the handler has this middleware twice, and would wait for itself: " +
		"add it to the router or to the handler, not to both"
)

// Watermill's Timeout leaves its cancelled context on the message. Unless a Retry around it resets the context, every
// later attempt is interrupted, and that error would hide the failure from the log and from a PoisonQueue.

type lastFailureKey struct{ msg *message.Message }

func rememberFailure(msg *message.Message, err error) {
	if _, hasTimeout := msg.Context().Deadline(); hasTimeout {
		msg.SetContext(context.WithValue(msg.Context(), lastFailureKey{msg}, err))
	}
}

// expiredRetry returns the previous failure of a message that is retried with a context that has ended, or nil.
func expiredRetry(msg *message.Message) error {
	if msg.Context().Err() == nil {
		return nil
	}
	last, ok := msg.Context().Value(lastFailureKey{msg}).(error)
	if !ok {
		return nil
	}
	return fmt.Errorf("middleware: a Retry before a Timeout needs ResetContextOnRetry; the attempt before failed: %w", last)
}
