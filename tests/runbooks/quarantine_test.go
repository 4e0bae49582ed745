package runbooks_test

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

// quarantine is the middleware that docs/operations/incidents.md links to, to find and poison a message that kills the
// process.
func quarantine(eventID deduplicator.KeyFunc) message.HandlerMiddleware {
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
