package sqlshard_test

import (
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// V52: how fast messages are published and handled in an empty database, and in one with 1,000,000 that the group has
// acknowledged and another group has not. They take turns, so that both have the same machine.
func BenchmarkAcknowledged(b *testing.B) {
	for _, driver := range []testdb.Driver{testdb.PGX, testdb.MySQL} {
		b.Run(driver.Name, func(b *testing.B) {
			handle := []func() time.Duration{acknowledged(b, driver, 0), acknowledged(b, driver, 1_000_000)}
			took := make([]time.Duration, len(handle))
			for b.Loop() {
				for i := range handle {
					took[i] += handle[i]()
				}
			}
			for i, name := range []string{"none", "million"} {
				b.ReportMetric(float64(b.N*batch)/took[i].Seconds(), name+"/s")
			}
		})
	}
}

const batch = 400

// acknowledged returns a function that publishes and handles a batch, and says how long that took.
func acknowledged(b *testing.B, driver testdb.Driver, count int) func() time.Duration {
	db := testdb.Create(b, driver).Open(b)
	db.SetMaxOpenConns(2*shards + 2)
	config := sqlshard.Config{DB: db, Group: "slow", Shards: shards, Key: ordering.FromMetadata("entity"), PollInterval: 10 * time.Millisecond}
	subscribers := map[string]*sqlshard.Subscriber{}
	for _, config.Group = range []string{"slow", "fast"} {
		subscriber := brokers.Open(sqlshard.NewSubscriber(config, nil))(b)
		require.NoError(b, subscriber.SubscribeInitialize(topic))
		subscribers[config.Group] = subscriber
	}
	last := strconv.Itoa(count / shards)
	for _, statement := range []string{
		fmt.Sprintf("INSERT INTO sqlshard_messages SELECT '%s', i %% %d, FLOOR((i - 1) / %d) + 1, 'uuid', '{}', '' FROM %s ORDER BY 2, 3", topic, shards, shards, testdb.Numbers(count)),
		"UPDATE sqlshard_shards SET last_offset = " + last,
		"UPDATE sqlshard_groups SET acked_offset = " + last + " WHERE consumer_group = 'fast'",
	} {
		_, err := db.ExecContext(b.Context(), statement)
		require.NoError(b, err)
	}
	messages, err := subscribers["fast"].Subscribe(b.Context(), topic)
	require.NoError(b, err)
	publisher, err := sqlshard.NewPublisher(config, nil)
	require.NoError(b, err)
	return func() time.Duration {
		began, events := time.Now(), make([]*message.Message, batch)
		for i := range events {
			events[i] = event(strconv.Itoa(i), "")
		}
		require.NoError(b, publisher.Publish(topic, events...))
		for range events {
			(<-messages).Ack()
		}
		return time.Since(began)
	}
}
