package consumer

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
)

// A worker gives up a late pass, which then reaches the handler and is dismissed. Where errors are hidden from the
// Router, or a middleware swallows them, the pass is acked although the message has had no turn.
func TestDismissedPassIsNotTakenForFiltered(t *testing.T) {
	for _, reachesHandler := range []bool{false, true} {
		d := &delivery{pass: &pass{carrier: message.NewMessage("1", nil)}}
		d.pass.dismiss()
		if reachesHandler {
			d.pass.arrive()
		}
		d.pass.leave(nil)
		d.pass.carrier.Ack()
		if filtered := d.isFiltered(); filtered == reachesHandler {
			t.Errorf("reaches the handler: %v, filtered: %v", reachesHandler, filtered)
		}
	}
}
