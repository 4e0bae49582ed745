package envelope_test

import (
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
)

func FuzzOriginSurvivesInADeadLetter(f *testing.F) {
	f.Add("broker.Subscriber", "stock", "", "shop")
	f.Add("one of group=many", "a of b&queue=c", "\xff%; ", "&group=d")
	f.Add("amqp.Subscriber", "", "", "")
	f.Fuzz(func(t *testing.T, subscriber, group, queue, service string) {
		origin := envelope.Origin{Group: group, Queue: queue, Service: service}
		got := envelope.OriginOf(message.Metadata{envelope.PoisonedSubscriber: origin.Field(subscriber)})
		if origin != (envelope.Origin{}) || !strings.Contains(subscriber, "=") {
			require.Equal(t, origin, got)
		}
	})
}
