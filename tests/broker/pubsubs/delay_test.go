package pubsubs_test

import (
	"database/sql"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp3 "github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	sql4 "github.com/ThreeDotsLabs/watermill-sql/v4/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

func TestDelayIsPassedOnOnlyToPublishersThatKeepIt(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.PGX)
	store := testdb.Must(deduplicator.Open(t.Context(), db))(t)
	valid := func(publisher message.Publisher, err error) message.Publisher {
		require.NoError(t, err)
		t.Cleanup(func() { _ = publisher.Close() })
		return publisher
	}
	onExchange := func(kind string) message.Publisher {
		config := amqp.NewDurablePubSubConfig(services.Value(t, services.AMQP), nil)
		config.Exchange.Type = kind
		return valid(amqp.NewPublisher(config, watermill.NopLogger{}))
	}
	v3 := amqp3.NewDurablePubSubConfig(services.Value(t, services.AMQP), nil)
	v3.Exchange.Type = "x-delayed-message"
	handle := sql4.BeginnerFromStdSQL(db)
	delayed := valid(sql4.NewDelayedPostgreSQLPublisher(handle, sql4.DelayedPostgreSQLPublisherConfig{}))
	ordinary := valid(sql4.NewPublisher(handle, sql4.PublisherConfig{SchemaAdapter: sql4.DefaultPostgreSQLSchema{}}, nil))
	for name, tt := range map[string]struct {
		publisher message.Publisher
		table     string
	}{
		"delayed PostgreSQL":  {delayed, "output_messages"},
		"decorated":           {ordering.NewPublisher(delayed, deduplicator.FromUUID()), "output_messages"},
		"delayed MySQL":       {valid(sql4.NewDelayedMySQLPublisher(handle, sql4.DelayedMySQLPublisherConfig{})), "output_messages"},
		"delayed exchange":    {onExchange("x-delayed-message"), "output_messages"},
		"delayed exchange v3": {valid(amqp3.NewPublisher(v3, watermill.NopLogger{})), "output_messages"},
		"ordinary SQL":        {valid(delay.NewPublisher(ordinary, delay.PublisherConfig{})), "scheduled_messages"},
		"ordinary exchange":   {onExchange("fanout"), "scheduled_messages"},
	} {
		ctx := delay.WithContext(t.Context(), delay.For(time.Hour))
		require.NoError(t, sqldb.InTx(ctx, db, nil, func(tx *sql.Tx) error {
			return deduplicator.NewOutbox(store, tt.publisher).Publish(ctx, tx, "timeouts", message.NewMessage(name, nil))
		}))
		stored := "SELECT COUNT(*) FROM " + tt.table + " WHERE uuid = $1 AND convert_from(metadata, 'UTF8') LIKE '%delayed_until%'"
		require.Equal(t, 1, testdb.Count(t, db, stored, name), name)
	}
}
