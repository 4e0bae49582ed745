// Command populate leaves rows in every table of the library, and exits without shutting down. The compatibility tests
// build it against the baseline.
package main

import (
	"context"
	"database/sql"
	"encoding/gob"
	"errors"
	"flag"
	"log"
	"os"

	_ "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"
	_ "modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/ordering/producer"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/compat/shop"
)

func main() {
	driver := flag.String("driver", "", "name of the database driver")
	dsn := flag.String("dsn", "", "database of the store")
	ledgerDSN := flag.String("ledger", "", "database of the ledger")
	crash := flag.Bool("crash", false, "only exit inside a handler, which leaves a suspect message")
	flag.Parse()

	ctx, db := context.Background(), must(sql.Open(*driver, *dsn))
	s := must(shop.Start(ctx, shop.Config{DB: db, LedgerDB: must(sql.Open(*driver, *ledgerDSN)), Driver: *driver, Faulty: true}))
	if *crash {
		check(s.Deliver(shop.Stock, shop.Event{Name: "suspect-1", Fault: shop.Exits}))
		log.Fatal("the handler did not run")
	}

	check(s.Deliver(shop.Stock,
		shop.Event{Name: "done-1"}, shop.Event{Name: "done-2", ID: shop.LongID},
		shop.Event{Name: "held-1"}, shop.Event{Name: "held-2", Fault: shop.Fails}, shop.Event{Name: "held-3"},
		shop.Event{Name: "parked-1", Fault: shop.FailsPermanently},
		shop.Event{Name: "skipped-1", Fault: shop.FailsPermanently}))
	check(s.Deliver(shop.Accounts, shop.Event{Name: "gap-1"}, shop.Event{Name: "gap-3"}))
	check(s.Deliver(shop.Status, shop.Event{Name: "status-5"}))
	check(s.Deliver(shop.Payments,
		shop.Event{Name: "paid-1", Fault: shop.Fails}, shop.Event{Name: "unsure-1", Fault: shop.ProviderTimesOut}))

	plan := must(operate.Preview(ctx, s.Store, operate.Skip, operate.Filter{Entity: "skipped"}))
	_, _, err := operate.Do(ctx, s.Store, plan, "operator", "cancelled by phone")
	check(err)

	stamped := shop.Event{Name: "stamped-1"}.Message()
	check(must(producer.New(ctx, s.Store, "till")).Publisher(s.Input, nil).Publish(shop.Audit, stamped))

	populateLaterTables(ctx, s)
	populateFormat4(ctx, s, db)
	populateOldHeartbeats(ctx, s, db)

	tx := must(db.BeginTx(ctx, nil))
	check(s.Outbox.Publish(ctx, tx, "outputs", shop.Event{Name: "outbox-1"}.Message(), shop.Event{Name: "outbox-2"}.Message()))
	check(tx.Commit())

	if *driver != "sqlite" {
		consumePartOfTopic(ctx, db)
	}
	check(gob.NewEncoder(os.Stdout).Encode(shop.Handover{Charges: s.Charges(), Stamped: stamped.Metadata}))
}

// consumePartOfTopic leaves an sqlshard topic with one acknowledged message and one that is not.
func consumePartOfTopic(ctx context.Context, db *sql.DB) {
	config := sqlshard.Config{DB: db, Group: "shop", Shards: 2}
	publisher, subscriber := must(sqlshard.NewPublisher(config, nil)), must(sqlshard.NewSubscriber(config, nil))
	messages := must(subscriber.Subscribe(ctx, "queue"))
	check(publisher.Publish("queue", shop.Event{Name: "queued-1"}.Message(), shop.Event{Name: "queued-2"}.Message()))
	(<-messages).Ack()
	(<-messages).Nack()
	check(errors.Join(subscriber.Close(), publisher.Close()))
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}
