// Command service is built against commit 08c0709. It stores data the way a service of that time did, and prints
// what the tests need to know about it as JSON.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	_ "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/redis/go-redis/v9"
	_ "modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/outbox"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/redisstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
)

var ctx = context.Background()

type report struct {
	Delivered map[string][]*message.Message // by handler
	InBroker  []*message.Message            // numbered, and not yet delivered
	Payments  map[string]string             // idempotency keys by message
	Values    []string
}

var out = report{Delivered: map[string][]*message.Message{}, Payments: map[string]string{}}

func main() {
	switch args := os.Args[2:]; os.Args[1] {
	case "sql":
		db, dialect := must(sql.Open(args[0], args[2])), deduplicator.Dialect(args[1])
		check(deduplicator.Migrate(ctx, db, dialect))
		store := must(deduplicator.NewSQLStore(ctx, db, dialect))
		handleMessages(store, must(sql.Open(args[0], args[3])))
		leaveOutputs(store, must(strconv.Atoi(args[4])))
	case "redis":
		store := must(redisstore.NewBestEffort(ctx, redis.NewClient(&redis.Options{Addr: args[0], ContextTimeoutEnabled: true}), args[1]))
		deliver("index", nothing, []*message.Message{event("a", 1)}, deduplicate(store))
	case "amqp":
		useRabbitMQ(args[0], args[1], must(strconv.Atoi(args[2])), must(strconv.Atoi(args[3])))
	case "keys":
		for i, key := range args {
			uuid, err := ordering.EntityUUID(key)
			out.Values = append(out.Values, fmt.Sprintln(ordering.Lane(key, 1+i*i), ordering.EntityParts(key, "", "é"),
				ordering.EntityInt64(int64(5-i)), uuid, errors.Is(err, ordering.ErrInvalidKey)))
		}
	}
	check(json.NewEncoder(os.Stdout).Encode(out))
}

func handleMessages(store *deduplicator.SQLStore, ledgerDB *sql.DB) {
	db, dialect := store.Database()
	check(ordering.Migrate(ctx, db, dialect))
	check(ledger.Migrate(ctx, ledgerDB, dialect))
	number := ordering.VersionFromMetadata("number")
	replayed := middleware.RejectReplayed(must(ordering.NewWindows(ctx, db, dialect)))
	producer := must(ordering.NewProducer(ctx, db, dialect, "shop"))

	deliver("status", nothing, []*message.Message{event("a", 5), event("nul\x00", 5), event(strings.Repeat("x", 300), 5)},
		deduplicate(store, middleware.WithFingerprint(func(m *message.Message) []byte { return []byte(m.Metadata["number"]) })),
		middleware.RejectStale(must(ordering.NewVersions(ctx, db, dialect)), middleware.WithVersion(number)))

	// Every seventh number stays missing in the replay window.
	var numbered []*message.Message
	for n := 1; n <= 71; n++ {
		msg := event("n", n)
		check(producer.Stamp("audit", msg))
		if n%7 == 0 {
			out.InBroker = append(out.InBroker, msg)
		} else {
			numbered = append(numbered, msg)
		}
	}
	deliver("audit", nothing, numbered, deduplicate(store), replayed)

	// Entity gap lacks its second event. That of paid fails after its payment, and that of lost during it.
	effects := must(ledger.New(ctx, store, ledgerDB, dialect))
	charge := must(ledger.NewEffect("charge", ledger.RetryWithKey(24*time.Hour)))
	pay := func(msg *message.Message) error {
		_, err := ledger.Do(msg.Context(), effects, charge, 100, func(_ context.Context, key string) (string, error) {
			out.Payments[msg.UUID] = key
			if msg.UUID == "lost-2" {
				return "", errors.New("timeout")
			}
			return "receipt " + msg.UUID, nil
		})
		if msg.Metadata["number"] == "2" {
			return middleware.Permanent(errors.New("out of stock"))
		}
		return err
	}
	events := []*message.Message{
		event("gap", 1), event("gap", 4), event("gap", 3),
		event("paid", 1), event("paid", 2), event("paid", 3),
		event("lost", 1), event("lost", 2),
	}
	check(producer.Stamp("stock", events...))
	deliver("stock", pay, events, deduplicate(store), replayed,
		middleware.Sequence(must(ordering.NewSequence(ctx, db, dialect)), middleware.WithSequence(number)))
}

// leaveOutputs commits messages that nobody publishes: returned ones, and a dozen in the outbox.
func leaveOutputs(store *deduplicator.SQLStore, returned int) {
	must(store.Process(ctx, deduplicator.Claim{Consumer: "bill", Key: "all"}, func(context.Context) ([]deduplicator.Output, error) {
		var outputs []deduplicator.Output
		for n := range returned {
			msg := event("bills", n+1)
			outputs = append(outputs, deduplicator.Output{Topic: "bills", UUID: msg.UUID, Metadata: msg.Metadata, Payload: msg.Payload})
		}
		return outputs, nil
	}))
	db, dialect := store.Database()
	if dialect == deduplicator.SQLite { // It had no outbox.
		return
	}
	box := must(outbox.New(dialect))
	check(box.Migrate(ctx, db))
	for n := range 12 {
		tx, msg := must(db.Begin()), event("mails", n+1)
		msg.SetContext(deduplicator.ContextWithTx(ctx, tx))
		check(box.Publish("mails", msg))
		check(tx.Commit())
	}
}

func useRabbitMQ(url, topic string, publish, consume int) {
	broker := must(amqpshard.Open(ctx, amqpshard.Config{URL: url, Group: "old", Shards: 1}, watermill.NopLogger{}))
	check(broker.Declare(ctx, topic))
	for n := range publish {
		check(broker.Publisher().Publish(topic, event("a", n+1)))
	}
	if consume > 0 {
		messages := must(broker.Subscriber().Subscribe(ctx, topic))
		for range consume {
			msg := <-messages
			out.Values = append(out.Values, msg.UUID)
			msg.Ack()
		}
	}
	check(broker.Close())
}

// deliver returns when the handler has acknowledged all messages.
func deliver(handler string, handle message.NoPublishHandlerFunc, messages []*message.Message, links ...middleware.Link) {
	channel := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router := message.NewDefaultRouter(nil)
	router.AddMiddleware(must(middleware.Chain(links...))...)
	router.AddConsumerHandler(handler, handler, channel, handle)
	go func() { check(router.Run(ctx)) }()
	<-router.Running()
	check(channel.Publish(handler, messages...))
	check(router.Close())
	out.Delivered[handler] = messages
}

func deduplicate(store deduplicator.Store, opts ...middleware.DeduplicateOption) middleware.Link {
	return middleware.Deduplicate(store, append(opts, middleware.WithKey(deduplicator.FromMetadata("event_id")))...)
}

func event(entity string, number int) *message.Message {
	id := fmt.Sprintf("%s-%d", entity, number)
	msg := message.NewMessage(id, []byte("\xff"+id))
	msg.Metadata = message.Metadata{"event_id": id, "number": strconv.Itoa(number), ordering.PartitionKeyMetadata: entity}
	return msg
}

func nothing(*message.Message) error { return nil }

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[V any](value V, err error) V {
	check(err)
	return value
}
