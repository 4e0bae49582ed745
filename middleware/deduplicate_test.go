package middleware_test

import (
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
)

func TestCopiesHaveOneEffect(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.handle(effect)
		for range 3 {
			r.publish("orders", event("1"), event("2"))
		}
		r.publish("orders", event("3"))
		r.await(1, "SELECT COUNT(*) FROM effects WHERE id = '3'")
		r.want(3, "SELECT COUNT(*) FROM effects")
	})
}

func TestFailedMessageIsHeldAndTriedAgain(t *testing.T) {
	t.Parallel()
	onOne(t, func(r *rig) {
		calls := 0
		r.handle(func(msg *message.Message) error {
			if err := effect(msg); err != nil {
				return err
			}
			if calls++; msg.Metadata.Get("event_id") == "1" && calls < 5 {
				return errors.New("not yet")
			}
			return nil
		})
		r.publish("orders", event("1"))
		r.await(1, "SELECT COUNT(*) FROM held_messages")
		r.await(1, "SELECT COUNT(*) FROM effects")
		r.await(0, "SELECT COUNT(*) FROM held_messages")
	})
}
