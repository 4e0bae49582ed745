// Citus runs on the plugin. It gives each tenant a distributed schema with a store and the handler's table, so that every
// message commits on one worker. It publishes each deposit twice, and prints each tenant's balance and worker.
// See docs/operations/hosted.md#citus.
//
//	CITUS_DSN='postgres://postgres@coordinator/shop?connect_timeout=10' go run ./examples/citus eu us
//
// The broker is in memory. examples/tenants runs the same layout on Kafka, if each of its DSNs has a search_path.
//
// Tenants can also share a pool that is large enough for the sum of their stores' MaxTransactions. Then give each store
// its schema as a prefix, such as deduplicator.Prefix("eu."), and qualify the handlers' table names. The coordinator's
// max_connections must cover all instances' pools. While a worker is down, only the messages of its stores wait. The
// store does not combine its statements on Citus, so a message can take more round trips, and ChainTransactions has no
// effect.
//
// A handler must write only in its tenant's schema. To change another tenant's data, publish to that tenant's topic.
//
// A schema cannot span workers, so split a large tenant from the start. You can move a schema while the service runs:
//
//	SELECT citus_add_node('worker3', 5432);
//	SELECT citus_schema_move('eu', 'worker3', 5432);
//
// The move needs wal_level = logical on the workers, and a primary key or replica identity on each of your tables.
// Otherwise pass shard_transfer_mode => 'block_writes', which makes the tenant's messages wait. Before a long copy in
// that mode, stop the service or pause the handlers, so that no message times out.
package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func main() {
	dsn, tenants := os.Getenv("CITUS_DSN"), os.Args[1:]
	if dsn == "" || len(tenants) == 0 {
		log.Fatal("set CITUS_DSN to the coordinator, and name the tenants as arguments")
	}
	for _, tenant := range tenants {
		if err := run(context.Background(), dsn, tenant); err != nil {
			log.Fatalf("tenant %s: %v", tenant, err)
		}
	}
}

func run(ctx context.Context, dsn, tenant string) error {
	db, err := openSchema(ctx, dsn, tenant)
	if err != nil {
		return err
	}
	defer func() { _ = db.Close() }()
	store, err := deduplicator.Open(ctx, db) // Its tables join the schema, and so the schema's worker.
	if err != nil {
		return err
	}

	logger := watermill.NopLogger{}
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, logger)
	router := message.NewDefaultRouter(logger)
	router.AddMiddleware(watermillmw.Timeout(30 * time.Second))                                     // GoChannel has no HandlerTimeout.
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder())) // Deposits add up.
	router.AddConsumerHandler("balance", "deposits", broker, deposit)
	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(ctx) }()
	select {
	case err := <-stopped:
		return err
	case <-router.Running():
	}

	for _, id := range []string{"deposit-1", "deposit-2", "deposit-1", "deposit-2"} {
		err = errors.Join(err, broker.Publish("deposits", message.NewMessage(id, []byte("50"))))
	}
	if err := errors.Join(err, router.Close(), <-stopped); err != nil {
		return err
	}
	return report(ctx, db, tenant)
}

// openSchema returns a pool whose statements all go to the tenant's schema, and creates that if it is missing.
func openSchema(ctx context.Context, dsn, tenant string) (*sql.DB, error) {
	config, err := pgx.ParseConfig(dsn)
	if err != nil {
		return nil, err
	}
	schema := pgx.Identifier{tenant}.Sanitize()
	config.RuntimeParams["search_path"] = schema
	config.RuntimeParams["citus.enable_schema_based_sharding"] = "on" // New schemas are distributed.
	db := pgxstore.OpenDB(*config)
	db.SetMaxOpenConns(10)
	db.SetMaxIdleConns(10)
	// This stands for your migration. Simultaneous starts can fail here.
	for _, statement := range []string{
		"CREATE SCHEMA IF NOT EXISTS " + schema,
		"CREATE TABLE IF NOT EXISTS deposits (amount bigint NOT NULL)",
	} {
		if _, err := db.ExecContext(ctx, statement); err != nil {
			return nil, errors.Join(err, db.Close())
		}
	}
	return db, nil
}

// deposit knows nothing about tenants or workers.
func deposit(msg *message.Message) error {
	ctx := msg.Context()
	_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO deposits (amount) VALUES ($1)", string(msg.Payload))
	return err
}

func report(ctx context.Context, db *sql.DB, tenant string) error {
	var balance int64
	if err := db.QueryRowContext(ctx, "SELECT COALESCE(SUM(amount), 0) FROM deposits").Scan(&balance); err != nil {
		return err
	}
	var worker string
	const query = "SELECT nodename || ':' || nodeport FROM pg_dist_shard_placement JOIN pg_dist_shard USING (shardid)" +
		" WHERE logicalrelid = 'deposits'::regclass"
	if err := db.QueryRowContext(ctx, query).Scan(&worker); err != nil {
		return err
	}
	fmt.Printf("%s has a balance of %d on worker %s\n", tenant, balance, worker)
	return nil
}
