package pubsubs_test

import (
	"testing"
	"time"

	sql3 "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	sql4 "github.com/ThreeDotsLabs/watermill-sql/v4/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/contract"
)

// The subscribers have a database of their own, so they keep delivering while the store's is down.

const pollInterval = 50 * time.Millisecond

// What watermill-sql makes of a zero.
const noAckDeadline, defaultBatchSize = 0, 0

func sqlV3(driver testdb.Driver, deadline time.Duration) contract.Opener {
	return func(t *testing.T, _ ...string) contract.PubSub {
		db := testdb.Open(t, driver)
		config := sql3.SubscriberConfig{
			SchemaAdapter: sql3.DefaultPostgreSQLSchema{}, OffsetsAdapter: sql3.DefaultPostgreSQLOffsetsAdapter{},
			InitializeSchema: true, AckDeadline: new(deadline), PollInterval: pollInterval, ResendInterval: pollInterval,
		}
		if driver == testdb.MySQL {
			config.SchemaAdapter, config.OffsetsAdapter = sql3.DefaultMySQLSchema{}, sql3.DefaultMySQLOffsetsAdapter{}
		}
		return contract.PubSub{
			Publisher: func() (message.Publisher, error) {
				return sql3.NewPublisher(db, sql3.PublisherConfig{SchemaAdapter: config.SchemaAdapter}, nil)
			},
			Subscriber: func() (message.Subscriber, error) { return sql3.NewSubscriber(db, config, nil) },
		}
	}
}

func sqlV4(driver testdb.Driver, deadline time.Duration) contract.Opener {
	if driver == testdb.MySQL {
		return sqlV4With(driver, sql4.DefaultMySQLSchema{}, sql4.DefaultMySQLOffsetsAdapter{}, deadline)
	}
	return sqlV4With(driver, sql4.DefaultPostgreSQLSchema{}, sql4.DefaultPostgreSQLOffsetsAdapter{}, deadline)
}

func sqlQueueWithBatch(batchSize int, deadline time.Duration) contract.Opener {
	schema := sql4.PostgreSQLQueueSchema{SubscribeBatchSize: batchSize}
	return sqlV4With(testdb.PGX, schema, sql4.PostgreSQLQueueOffsetsAdapter{DeleteOnAck: true}, deadline)
}

func sqlV4With(
	driver testdb.Driver, schema sql4.SchemaAdapter, acks sql4.OffsetsAdapter, deadline time.Duration,
) contract.Opener {
	return func(t *testing.T, _ ...string) contract.PubSub {
		db := sql4.BeginnerFromStdSQL(testdb.Open(t, driver))
		return contract.PubSub{
			Publisher: func() (message.Publisher, error) {
				return sql4.NewPublisher(db, sql4.PublisherConfig{SchemaAdapter: schema}, nil)
			},
			Subscriber: func() (message.Subscriber, error) {
				return sql4.NewSubscriber(db, sql4.SubscriberConfig{
					SchemaAdapter: schema, OffsetsAdapter: acks, InitializeSchema: true,
					AckDeadline: &deadline, PollInterval: pollInterval, ResendInterval: pollInterval,
				}, nil)
			},
		}
	}
}

// delayedSingleRows is the schema that the manual gives the delayed subscriber.
var delayedSingleRows = sql4.PostgreSQLQueueSchema{
	SubscribeBatchSize: 1,
	GenerateWhereClause: func(sql4.GenerateWhereClauseParams) (string, []any) {
		return "(metadata->>'_watermill_delayed_until')::timestamptz < NOW()", nil
	},
}

// sqlDelayed keeps the delayed subscriber's own schema if schema is nil.
func sqlDelayed(schema sql4.SchemaAdapter, deadline time.Duration) contract.Opener {
	shortDelay := func(delay.DefaultDelayGeneratorParams) (delay.Delay, error) { return delay.For(pollInterval), nil }
	override := func(config *sql4.SubscriberConfig) error {
		config.AckDeadline, config.PollInterval, config.ResendInterval = &deadline, pollInterval, pollInterval
		if schema != nil {
			config.SchemaAdapter = schema
		}
		return nil
	}
	return func(t *testing.T, _ ...string) contract.PubSub {
		db := sql4.BeginnerFromStdSQL(testdb.Open(t, testdb.PGX))
		return contract.PubSub{
			Publisher: func() (message.Publisher, error) {
				return sql4.NewDelayedPostgreSQLPublisher(db, sql4.DelayedPostgreSQLPublisherConfig{
					DelayPublisherConfig: delay.PublisherConfig{DefaultDelayGenerator: shortDelay},
				})
			},
			Subscriber: func() (message.Subscriber, error) {
				return sql4.NewDelayedPostgreSQLSubscriber(db, sql4.DelayedPostgreSQLSubscriberConfig{
					DeleteOnAck: true, OverrideSubscriberConfig: override,
				})
			},
		}
	}
}

// mysqlDelayedSingleRows opens the delayed clients for MySQL as the manual says.
func mysqlDelayedSingleRows(t *testing.T, _ ...string) contract.PubSub {
	override := func(config *sql4.SubscriberConfig) error {
		config.SchemaAdapter = sql4.MySQLQueueSchema{
			SubscribeBatchSize: 1,
			GenerateWhereClause: func(sql4.GenerateWhereClauseParams) (string, []any) {
				return "delayed_until <= UTC_TIMESTAMP()", nil
			},
		}
		return nil
	}
	db := sql4.BeginnerFromStdSQL(testdb.Open(t, testdb.MySQL))
	return contract.PubSub{
		Publisher: func() (message.Publisher, error) {
			return sql4.NewDelayedMySQLPublisher(db, sql4.DelayedMySQLPublisherConfig{})
		},
		Subscriber: func() (message.Subscriber, error) {
			return sql4.NewDelayedMySQLSubscriber(db, sql4.DelayedMySQLSubscriberConfig{
				DeleteOnAck: true, DisableInitializeSchema: true, OverrideSubscriberConfig: override,
			})
		},
	}
}
