package adoption_test

import (
	"context"
	"testing"

	watermillsql "github.com/ThreeDotsLabs/watermill-sql/v4/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/components/forwarder"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// The handler fails once after its publish, and then gets a duplicate.
func TestForwardersTableGetsAnOutputOnceOnlyThroughTheJoinedPool(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		protect  setUp
		isJoined bool
		want     int
	}{
		"middlewares":           {withMiddlewares, true, 1},
		"plugin":                {withPlugin, true, 1},
		"plugin, with the pool": {withPlugin, false, 2},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s, schema := newJoinedService(t, testdb.Create(t, testdb.PGX), tt.protect), watermillsql.DefaultPostgreSQLSchema{}
			reader := testdb.Must(watermillsql.NewSubscriber(watermillsql.BeginnerFromStdSQL(s.DB), watermillsql.SubscriberConfig{
				SchemaAdapter: schema, OffsetsAdapter: watermillsql.DefaultPostgreSQLOffsetsAdapter{},
			}, nil))(t)
			require.NoError(t, reader.SubscribeInitialize("outbox"))
			db := s.DB
			if tt.isJoined {
				db = s.db
			}
			config := watermillsql.PublisherConfig{SchemaAdapter: schema}
			table := testdb.Must(watermillsql.NewPublisher(watermillsql.BeginnerFromStdSQL(db), config, nil))(t)
			publisher := forwarder.NewPublisher(table, forwarder.PublisherConfig{ForwarderTopic: "outbox"})
			s.run(t, failingOnce(func(ctx context.Context, order string) error {
				return publisher.Publish("placed", message.NewMessageWithContext(ctx, order, nil))
			}))

			s.deliverNumbered(t, "order", 1, 1)
			testdb.Want(t, s.DB, tt.want, "SELECT COUNT(*) FROM watermill_outbox")
		})
	}
}
