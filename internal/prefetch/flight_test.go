package prefetch_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// It does not run in parallel, because ExcuseAll reaches the whole process.
func TestOnlyABlamelessNackIsExcused(t *testing.T) {
	type deliveries []func(*message.Message)
	silent := func(*message.Message) {}
	outage := func(msg *message.Message) { prefetch.Excuse(msg, true) }
	own := func(msg *message.Message) { outage(msg); prefetch.Excuse(msg, false) }
	ack := func(msg *message.Message) { msg.Ack() }
	late := func(*message.Message) { time.Sleep(time.Hour) }
	kept := func(msg *message.Message) { prefetch.Keep(msg.Context()); own(msg) }
	declined := func(*message.Message) { prefetch.ExcuseAll() }
	for name, test := range map[string]struct {
		deliveries
		want []bool
	}{
		"no middleware":              {deliveries{silent}, []bool{false}},
		"breaker in an outage":       {deliveries{outage, silent, own, silent}, []bool{true, true, false, false}},
		"rejection after an outage":  {deliveries{outage, ack, silent}, []bool{true, false}},
		"outage that is not renewed": {deliveries{outage, late}, []bool{true, false}},
		"dead letter not stored":     {deliveries{kept, own}, []bool{true, false}},
		"declined by a filter":       {deliveries{declined, silent}, []bool{true, false}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				u := subscribeUnordered(t)
				q := prefetch.NewQueue(u.Subscription, func(int) *message.Message { return message.NewMessage("", nil) }, func(int) {})
				var got []bool
				q.Nacked = func(_ int, isExcused bool) bool {
					got = append(got, isExcused)
					return false
				}
				q.Add(1, 2)
				go q.Run(t.Context(), nil)
				for _, handle := range test.deliveries {
					msg := wait.Receive(t, "the next delivery", u.Messages)
					handle(msg)
					msg.Nack()
				}
				synctest.Wait()
				if !slices.Equal(got, test.want) {
					t.Errorf("excused: got %v, want %v", got, test.want)
				}
			})
		})
	}
}

func TestTimeoutStartsAnewAfterAWait(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		u := subscribeUnordered(t)
		u.run(t.Context(), nil, 0, "1")
		ctx := u.awaitNext(t, "1").Context()
		prefetch.SetWaiting(ctx, true)
		time.Sleep(time.Hour - time.Second)
		prefetch.SetWaiting(ctx, false)
		resumed := time.Now()
		wait.Receive(t, "the end of the message's context", ctx.Done())
		if got := time.Since(resumed); got != u.Timeout {
			t.Errorf("the handler had %s, want %s", got, u.Timeout)
		}
	})
}

func TestRequeuedMessageOfAnotherModulesSubscriberIsNotPoisonedHere(t *testing.T) {
	t.Parallel()
	msg := message.NewMessage("1", nil)
	msg.Metadata[envelope.PoisonedHandler] = "stock"
	if prefetch.IsPoisonedHere(msg) {
		t.Error("the field of an earlier delivery counts for this one")
	}
}
