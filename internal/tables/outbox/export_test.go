package outbox

import (
	"context"
	"errors"
	"time"
)

// PassesCallsOn reports whether the outbox believes a publisher's ordering.PublishError.
var PassesCallsOn = passesCallsOn

// Remind runs the check that an instance relays the outbox.
func (o *Outbox) Remind() { o.remind() }

// Poller returns a function that does the reads of one second of a relay: it scans until nothing is new, and reads the
// head of the given entity. The function returns the numbers that the scanner found.
func (o *Outbox) Poller(entity string) func(context.Context) ([]int64, error) {
	s, now := scanner{table: o.table, consumer: o.consumer}, time.Now()
	return func(ctx context.Context) (numbers []int64, err error) {
		now = now.Add(sweepInterval)
		for more := true; more && err == nil; {
			more, err = s.poll(ctx, now, func(h header) { numbers = append(numbers, h.number) })
		}
		_, headErr := o.table.readHeads(ctx, o.consumer, []streamKey{{entity: entity}, {entity: "absent"}})
		_, entityErr := o.table.readEntity(ctx, o.consumer, entity, streamDepth)
		return numbers, errors.Join(err, headErr, entityErr)
	}
}

// MoveDue makes one pass through the scheduled messages that are due.
func MoveDue(ctx context.Context, o *Outbox) error {
	_, err := o.moveDue(ctx)
	return err
}
