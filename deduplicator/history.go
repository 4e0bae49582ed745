package deduplicator

import (
	"fmt"
	"time"
)

// ReadHistory lets a new handler process messages that are older than the [Retention], or of unknown age, as when it
// builds a read model from a topic's history. That is safe until firstStart plus the retention, because none of its keys
// is deleted before. From then on the option has no effect, and such messages are held as too_old. Without a Retention
// it is not needed. Give it once for each such handler.
//
// FirstStart must be a constant that is not after the first time that a handler of this name ran on these tables, such as
// the day of its deployment. Never pass time.Now(): duplicates of deleted keys would take effect again. To rebuild a read
// model, give the handler a new name.
//
// [Open] returns [ErrInvalidOption] if firstStart is more than 30 minutes after the database's time or after the
// handler's oldest key.
func ReadHistory(handler string, firstStart time.Time) Option {
	return func(c *config) {
		if c.FirstStarts == nil {
			c.FirstStarts = map[string]time.Time{}
		}
		c.FirstStarts[handler] = firstStart
	}
}

func (c *config) checkHistory() (errs []error) {
	for handler, firstStart := range c.FirstStarts {
		if handler == "" || firstStart.IsZero() {
			errs = append(errs, fmt.Errorf("ReadHistory: it needs a handler's name and the time of its first start, got %q and %v",
				handler, firstStart))
		}
	}
	return errs
}
