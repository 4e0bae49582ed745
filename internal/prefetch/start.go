package prefetch

import (
	"fmt"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// CheckStart refuses a [Subscription.StartAt] with which a consumer group would skip events once its offsets have expired,
// because Kafka then takes the group for a new one. Name is the setting, for the error. The zero time is valid.
func CheckStart(name string, start time.Time) error {
	var problem string
	switch {
	case start.IsZero():
		return nil
	case start != start.Round(0): // Only a time that derives from time.Now has a monotonic reading, which Round removes.
		problem = "comes from time.Now, and so moves with each restart, unless you store it and pass its Round(0)"
	case start.After(time.Now()):
		problem = "is in the future"
	case start.UnixMilli() < 0: // Kafka would take -1 for the end of a partition.
		problem = "is before 1970"
	default:
		return nil
	}
	return fmt.Errorf("%w: %s (%s) %s: give a fixed time that has passed, such as that of the consumer group's first deploy",
		ordering.ErrInvalidOption, name, start.Format(time.RFC3339), problem)
}
