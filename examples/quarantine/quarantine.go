// Package quarantine finds and poisons a message that kills the process. Copy it, and follow the steps in
// docs/operations/incidents.md#a-message-kills-the-process. The suite tests/manual/runbooks runs it.
package quarantine

import (
	"errors"
	"log"
	"os"
	"slices"
	"strings"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// Middleware runs one message at a time, and logs its id first, so that the last line before a crash names the culprit.
// It poisons the messages whose ids are in the environment variable QUARANTINE, separated by spaces.
func Middleware(eventID deduplicator.KeyFunc) message.HandlerMiddleware {
	var oneAtATime sync.Mutex
	ids := strings.Fields(os.Getenv("QUARANTINE"))
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			id, _ := eventID(msg) // Deduplication reports a missing id.
			if slices.Contains(ids, id) {
				return nil, middleware.Permanent(errors.New("quarantined"))
			}
			oneAtATime.Lock()
			defer oneAtATime.Unlock()
			log.Println("Attempting", id)
			return next(msg)
		}
	}
}
