package adoption_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

type cloudEvent struct {
	source, id string
	sequence   int
	time       time.Time
}

func (e cloudEvent) structured() *message.Message {
	return message.NewMessage("", fmt.Appendf(nil,
		`{"specversion":"1.0","type":"paid","subject":"7","source":%q,"id":%q,"sequence":"%03d","time":%q,"data":{"id":7}}`,
		e.source, e.id, e.sequence, e.time.Format(time.RFC3339Nano)))
}

func (e cloudEvent) binary(prefix string) *message.Message {
	msg := message.NewMessage("", []byte(`{"id":7}`))
	for name, value := range map[string]string{
		"specversion": "1.0", "type": "paid", "subject": "7", "source": e.source, "id": e.id,
		"sequence": fmt.Sprintf("%03d", e.sequence), "time": e.time.Format(time.RFC3339Nano),
	} {
		msg.Metadata.Set(prefix+name, value)
	}
	return msg
}

func TestCloudEventsRecipe(t *testing.T) {
	t.Parallel()
	key, attribute := deduplicator.FromCloudEvent(), deduplicator.FromCloudEventAttribute
	entity := deduplicator.FromParts(attribute("source"), attribute("subject"))
	version := ordering.VersionFrom(attribute("sequence"))
	published := deduplicator.TimeFromLayout(attribute("time"), time.RFC3339, time.UTC)

	a, q := app.New(t, testdb.Create(t, testdb.SQLite), deduplicator.Retention(24*time.Hour, published)), make(queue)
	plugin := middleware.Deduplicate(a.Store, key, middleware.Fingerprint(nil), middleware.RejectStale(entity, version))
	q.consume(t, a.Router(t, plugin), func(msg *message.Message) error {
		sequence, err := version(msg)
		if err != nil {
			return err
		}
		return a.Insert(middleware.Tx(msg.Context()), "order", sequence)
	})

	now := time.Now()
	first := cloudEvent{"/shop", "a", 9, now}
	q.send(t, first.structured(), first.binary("ce_"), first.binary("Ce-"), first.binary(""), first.binary("cloudEvents:"))
	testdb.Want(t, a.DB, 1, "SELECT count(*) FROM processed_messages")

	q.send(t,
		cloudEvent{"/shop", "b", 10, now}.binary("cloudEvents_"),
		cloudEvent{"/shop", "late", 8, now}.structured(),
		cloudEvent{"/warehouse", "a", 1, now}.structured(), // An id is unique only within its source.
		cloudEvent{"/shop", "", 11, now}.binary("ce_"),     // The id in the data must not stand in.
		cloudEvent{"/shop", "old", 12, now.AddDate(0, 0, -2)}.structured(),
	)
	require.Equal(t, []int{9, 10, 1}, a.Effects(t, "order"))
	a.AwaitHeld(t, 2)
	testdb.Want(t, a.DB, 2, "SELECT count(DISTINCT reason) FROM held_messages WHERE reason IN ('no_key', 'too_old')")
}
