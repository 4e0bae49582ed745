package bench_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"testing"

	watermillsql "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
)

// BenchmarkOthers compares with what people use in place of this module, on PostgreSQL with 16 shards and one
// INSERT for each message. The first three get their messages from a broker in memory, the others from the same PostgreSQL:
//
//	bare           without protection
//	by-hand        the handler records the message's id with INSERT … ON CONFLICT DO NOTHING in its transaction
//	groups         Deduplicate, RejectStale and Groups(50)
//	sqlshard       the same, read with sqlshard
//	watermill-sql  v3.1.0 with 16 topics and its defaults: it reads 100 messages in a transaction, in which the handler writes
//
// watermill-sql takes a message that is published twice for two.
func BenchmarkOthers(b *testing.B) {
	r := newRig(b, testdb.PGX, 16)
	one := r.insert()
	r.exec("CREATE TABLE done (id varchar(40) PRIMARY KEY)")
	byHand := func(ctx context.Context, tx *sql.Tx, msg *message.Message) error {
		result, err := tx.ExecContext(ctx, "INSERT INTO done (id) VALUES ($1) ON CONFLICT DO NOTHING", msg.UUID)
		if err != nil {
			return err
		}
		if n, err := result.RowsAffected(); n == 0 || err != nil {
			return err
		}
		return one(ctx, tx, msg)
	}
	r.route("bare", "", memory("bare", r.shards), nil, r.bare(one))
	r.route("by-hand", "bare", memory("by-hand", r.shards), nil, r.bare(byHand))
	r.route("groups", "bare", memory("groups", r.shards), plugin(r.store, stale, groups), protected(one, 0))
	r.route("sqlshard", "bare", fromSQLShard(r), plugin(r.store, stale, groups), protected(one, 0))
	r.route("watermill-sql", "bare", fromWatermillSQL(r), nil, func(msg *message.Message) ([]*message.Message, error) {
		tx, _ := watermillsql.TxFromContext(msg.Context())
		return nil, one(msg.Context(), tx, msg)
	})
	r.compare()
}

func fromSQLShard(r *rig) source {
	config := sqlshard.Config{DB: r.pool(), Group: "stock", Shards: r.shards, Key: ordering.FromMetadata("entity")}
	publisher, err := sqlshard.NewPublisher(config, nil)
	r.check(err)
	subscriber, err := sqlshard.NewSubscriber(config, nil)
	r.check(err)
	return r.from("orders", publisher, subscriber)
}

func fromWatermillSQL(r *rig) source {
	db := r.pool()
	publisher, err := watermillsql.NewPublisher(db, watermillsql.PublisherConfig{SchemaAdapter: watermillsql.DefaultPostgreSQLSchema{}}, nil)
	r.check(err)
	subscriber, err := watermillsql.NewSubscriber(db, watermillsql.SubscriberConfig{
		ConsumerGroup: "stock", InitializeSchema: true, SchemaAdapter: watermillsql.DefaultPostgreSQLSchema{}, OffsetsAdapter: watermillsql.DefaultPostgreSQLOffsetsAdapter{},
	}, nil)
	r.check(err)
	from := r.fromEach("shop", publisher, subscriber)
	from.early = true
	return from
}

// from closes publisher and subscriber at the end.
func (r *rig) from(topic string, publisher message.Publisher, subscriber message.Subscriber) source {
	r.Cleanup(func() { r.check(errors.Join(publisher.Close(), subscriber.Close())) })
	return source{Subscriber: subscriber, topics: []string{topic}, publish: func(messages []*message.Message) error { return publisher.Publish(topic, messages...) }}
}

// fromEach is for subscribers that know no shards: each has a topic of its own.
func (r *rig) fromEach(name string, publisher message.Publisher, subscriber message.Subscriber) source {
	from := r.from("", publisher, subscriber)
	from.topics = make([]string, r.shards)
	for shard := range r.shards {
		from.topics[shard] = fmt.Sprintf("%s.%03d", name, shard)
	}
	from.publish = func(messages []*message.Message) error {
		shards := make([][]*message.Message, r.shards)
		for _, msg := range messages {
			shard := ordering.Shard(msg.Metadata.Get("entity"), r.shards)
			shards[shard] = append(shards[shard], msg)
		}
		for shard, messages := range shards {
			if err := publisher.Publish(from.topics[shard], messages...); err != nil {
				return err
			}
		}
		return nil
	}
	return from
}
