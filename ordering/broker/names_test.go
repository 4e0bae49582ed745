package broker

import (
	"testing"
	"testing/synctest"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"
)

// infoLog records the fields of each info line.
type infoLog struct {
	watermill.NopLogger
	lines []watermill.LogFields
}

func (l *infoLog) Info(_ string, fields watermill.LogFields) { l.lines = append(l.lines, fields) }

func TestOnlyASubscriptionThatIsAlmostListedIsLogged(t *testing.T) {
	t.Parallel()
	listed := map[string][]string{
		"orders": {"stock", "mail", "mails"}, "order_events.v1": {}, "prices.de": {}, "refund": {}, "refunds": {},
	}
	for name, c := range map[string]struct{ topic, group, wantTopic, wantGroup string }{
		"missing letter":    {topic: "order", group: "stock", wantTopic: "orders"},
		"added letter":      {topic: "orrders", group: "stock", wantTopic: "orders"},
		"swapped letters":   {topic: "odrers", group: "stock", wantTopic: "orders"},
		"case":              {topic: "Orders", group: "stock", wantTopic: "orders"},
		"separator":         {topic: "order-events.v1", group: "stock", wantTopic: "order_events.v1"},
		"topic of ForGroup": {topic: "order", group: "mail", wantTopic: "orders"},
		"group":             {topic: "orders", group: "stocks", wantGroup: "stock"},

		"listed":                    {topic: "orders", group: "stock"},
		"two similar listed groups": {topic: "orders", group: "mails"},
		"two similar listed topics": {topic: "refund", group: "stock"},
		"another team's topic":      {topic: "payments", group: "stock"},
		"unlisted group":            {topic: "orders", group: "billing"},
		"poison topic":              {topic: "orders.stock.poison", group: "stock"},
		"numbered topic":            {topic: "orders2", group: "stock"},
		"numbered group":            {topic: "orders", group: "stock2"},
		"another version":           {topic: "order_events.v2", group: "stock"},
		"another region":            {topic: "prices.dk", group: "stock"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				log := &infoLog{}
				root := newService(&memoryClient{}, kafka{}, Config{Group: "stock", Topics: listed}, log)
				subscriber := root
				if c.group != "stock" {
					var err error
					subscriber, err = root.ForGroup(c.group)
					require.NoError(t, err)
				}
				_, err := subscriber.Subscribe(t.Context(), c.topic)
				require.NoError(t, err)
				require.NoError(t, root.Close())

				switch {
				case c.wantTopic != "":
					require.Len(t, log.lines, 1)
					require.Subset(t, log.lines[0], watermill.LogFields{"topic": c.topic, "listed_topic": c.wantTopic})
				case c.wantGroup != "":
					require.Len(t, log.lines, 1)
					require.Subset(t, log.lines[0], watermill.LogFields{"group": c.group, "listed_group": c.wantGroup})
				default:
					require.Empty(t, log.lines)
				}
			})
		})
	}
}
