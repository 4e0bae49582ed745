package bench_test

import (
	"context"
	"database/sql"
	"testing"
	"time"

	watermillsql "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"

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
//	river          v0.51.2 with riverpgxv5, 100 workers, and a FetchCooldown of 2ms as in its own benchmark. They complete
//	               a job in the transaction of its effect (JobCompleteTx). It keeps no order.
//
// watermill-sql and River take a message that is published twice for two.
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
	addRiver(r)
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

// sale is a job of River.
type sale struct{ UUID string }

func (sale) Kind() string { return "sale" }

func addRiver(r *rig) {
	config, err := pgxpool.ParseConfig(r.database.DSN)
	r.check(err)
	config.MaxConns = int32(r.shards + 4)
	pool, err := pgxpool.NewWithConfig(r.Context(), config)
	r.check(err)
	r.Cleanup(pool.Close)
	migrator, err := rivermigrate.New(riverpgxv5.New(pool), nil)
	r.check(err)
	_, err = migrator.Migrate(r.Context(), rivermigrate.DirectionUp, nil)
	r.check(err)

	var client *river.Client[pgx.Tx]
	v := r.add("river", "bare", source{topics: []string{"sale"}, publish: func(messages []*message.Message) error {
		jobs := make([]river.InsertManyParams, len(messages))
		for i, msg := range messages {
			jobs[i].Args = sale{msg.UUID}
		}
		if _, err := client.InsertManyFast(r.Context(), jobs); err != nil {
			return err
		}
		_, err := pool.Exec(r.Context(), "ANALYZE river_job") // as autovacuum would soon
		return err
	}})
	workers := river.NewWorkers()
	river.AddWorker(workers, river.WorkFunc(func(ctx context.Context, job *river.Job[sale]) error {
		msg := message.NewMessage(job.Args.UUID, nil)
		v.hold(msg)
		tx, err := pool.Begin(ctx)
		if err != nil {
			return err
		}
		defer tx.Rollback(ctx) //nolint:errcheck // after Commit it does nothing
		if _, err := tx.Exec(ctx, "INSERT INTO effects (id) VALUES ($1)", job.Args.UUID); err != nil {
			return err
		}
		if _, err := river.JobCompleteTx[*riverpgxv5.Driver](ctx, tx, job); err != nil {
			return err
		}
		defer msg.Ack()
		return tx.Commit(ctx)
	}))
	client, err = river.NewClient(riverpgxv5.New(pool), &river.Config{
		FetchCooldown: 2 * time.Millisecond, Queues: map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: 100}}, Workers: workers,
	})
	r.check(err)
	r.check(client.Start(r.Context()))
	r.Cleanup(func() { r.check(client.Stop(context.WithoutCancel(r.Context()))) })
}
