package sim_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

var (
	errEarly        = errors.New("a scheduled message was published early")
	errNotCancelled = errors.New("a cancelled message was published")
)

const (
	cancelledInTime  situation = "cancellation in time"
	cancelledTooLate situation = "cancellation that comes too late"
)

const maxReminderDelay = 4 * time.Second

// reminder is what a call has done with scheduled messages.
type reminder struct {
	due         time.Time
	publishedAt time.Time // The first time.
	cancelled   string    // The UUID of a reminder that the call has cancelled in time.
}

// schedules reports whether each call schedules a reminder, and may cancel that of the event before.
func (s scenario) schedules() bool { return hasScheduling && s.incident == "" && s.seed%3 == 1 }

func reminderID(entity string, number int) string { return "reminder " + entity + strconv.Itoa(number) }

// remind returns the scheduled messages of a call.
func (i *instance) remind(ctx context.Context, c call) ([]*message.Message, error) {
	w, e := i.world, c.event
	if !w.scenario.schedules() {
		return nil, nil
	}
	r := reminder{due: time.Now().Add(w.dice.upTo(maxReminderDelay, decision{i.name, "delay", e.id}))}
	if e.number%2 == 0 {
		previous := reminderID(e.entity, e.number-1)
		inTime, err := cancelScheduled(ctx, i.store, c.tx, previous)
		if err != nil {
			return nil, err
		}
		if inTime {
			r.cancelled = previous
			w.history.add(i.name, "cancels", previous)
			w.reach(cancelledInTime)
		} else {
			w.reach(cancelledTooLate)
		}
	}
	w.update([]int{c.id}, func(c *call) { c.reminder = r })
	msg := message.NewMessage(reminderID(e.entity, e.number), []byte(strconv.Itoa(c.id)))
	msg.Metadata = message.Metadata{"entity": e.entity, ordering.PartitionKeyMetadata: e.entity}
	msg.SetContext(delay.WithContext(ctx, delay.Until(r.due)))
	return []*message.Message{msg}, nil
}

// noteReminder reports whether a published message is a reminder.
func (w *world) noteReminder(msg *message.Message, callID int) bool {
	if msg.Metadata[delay.DelayedUntilKey] == "" {
		return false
	}
	w.update([]int{callID}, func(c *call) {
		if c.reminder.publishedAt.IsZero() {
			c.reminder.publishedAt = time.Now()
		}
	})
	return true
}

func (w *world) pendingReminders() []string {
	if !w.scenario.schedules() {
		return nil
	}
	return column[string](w.db, "SELECT uuid || ' is scheduled' FROM scheduled_messages")
}

// checkReminders checks that exactly the reminders that are committed and not cancelled are published, and none early.
func (o outcome) checkReminders() error {
	for _, c := range o.calls {
		r, id := c.reminder, reminderID(c.event.entity, c.event.number)
		isPublished := !r.publishedAt.IsZero()
		isCommitted := slices.ContainsFunc(o.effects, func(effect call) bool { return effect.id == c.id })
		isCancelled := slices.ContainsFunc(o.effects, func(effect call) bool { return effect.reminder.cancelled == id })
		switch {
		case isPublished && !isCommitted:
			return fmt.Errorf("%w: the reminder of %v", errOutputPhantom, c)
		case isPublished && isCancelled:
			return fmt.Errorf("%w: the reminder of %v", errNotCancelled, c)
		case isPublished && r.publishedAt.Before(r.due):
			return fmt.Errorf("%w: the reminder of %v, by %v", errEarly, c, r.due.Sub(r.publishedAt))
		case !isPublished && isCommitted && !isCancelled && !r.due.IsZero() && len(o.pending) == 0:
			return fmt.Errorf("%w: the reminder of %v", errOutputLost, c)
		}
	}
	return nil
}
