// Service is what a reader writes around the manual's code. The tests add that code to it: see manual_test.go.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"log"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// job mirrors the tests' type of that name.
var job struct {
	DSN, BrokerURL, Topic string
	Steps                 []string
	File, MetricsAddress  string
	Pause                 time.Duration
}

type initializingSubscriber interface {
	message.Subscriber
	message.SubscribeInitializer
}

// The names that the manual's code takes for granted.
var (
	ctx    = context.Background()
	logger = watermill.NewSlogLogger(nil)
	router = message.NewDefaultRouter(logger)

	key, eventID    = deduplicator.FromMetadata("event_id"), key
	entity, orderID = ordering.FromMetadata("order_id"), entity
	version         = ordering.VersionFromMetadata("version")
	saveStatus      = handle

	db              *sql.DB
	store           *deduplicator.Store
	publisher       message.Publisher
	sub, subscriber initializingSubscriber
)

// What one excerpt hands to the next.
var (
	metrics    = middleware.Observe(nil) // This gives it the option's type in either version.
	withOutbox message.HandlerMiddleware
	joinedDB   *sql.DB // If it is set, the handler writes only through this result of JoinDB.
)

// steps also gets a function for each excerpt of the manual.
var steps = map[string]func() error{"consume": consume, "produce": produce, "held retry": retryHeld}

func main() {
	child.Main(func(settings []byte, report func(string)) error {
		check(json.Unmarshal(settings, &job))
		check(os.Setenv("POSTGRES_DSN", job.DSN))
		check(os.Setenv("BROKER_URL", job.BrokerURL))
		go func() {
			<-router.Running()
			report("running")
		}()
		for _, step := range job.Steps {
			if err := steps[step](); err != nil {
				return fmt.Errorf("%s: %w", step, err)
			}
		}
		report("done")
		os.Exit(0)
		return nil
	})
}

func useStore(d *sql.DB, s *deduplicator.Store) { db, store = d, s }

func useClients(p message.Publisher, s message.Subscriber) {
	publisher, subscriber = p, s.(initializingSubscriber)
	sub = subscriber
}

func kafkaAddress() string { return strings.TrimPrefix(job.BrokerURL, "kafka://") }

func consume() error {
	if handlers := router.Handlers(); handlers["stock"] == nil && handlers["balances_v1"] == nil { // An excerpt may add one.
		router.AddConsumerHandler("stock", job.Topic, subscriber, handle)
	}
	router.AddPlugin(plugin.SignalsHandler)
	return router.Run(ctx)
}

// handle fails in the way that the database's error names: see schema.sql.
func handle(msg *message.Message) error {
	err := write(msg.Context(), string(msg.Payload))
	if refusal, ok := errors.AsType[*pgconn.PgError](err); ok {
		switch refusal.Message {
		case "permanent":
			return middleware.Permanent(err)
		case "verbose":
			return middleware.Permanent(fmt.Errorf("%w: %s", err, strings.Repeat("quoted ", 20_000)))
		case "panic":
			panic(err)
		}
	}
	return err
}

const (
	eventOfPayload = "($1::json->>'Event')::int"
	takeEffect     = "SELECT take_effect(" + eventOfPayload + ")"
)

func write(ctx context.Context, payload string) error {
	if joinedDB != nil {
		return writeAsRepository(ctx, joinedDB, payload)
	}
	_, err := middleware.Tx(ctx).ExecContext(ctx, takeEffect, payload)
	return err
}

// writeAsRepository knows nothing of the library. It takes effect with a single statement, or in a transaction of its own.
// Then it rolls back a second effect, which the audit would find.
func writeAsRepository(ctx context.Context, db *sql.DB, payload string) (err error) {
	inTx := func(statement string, end func(*sql.Tx) error) error {
		tx, err := db.BeginTx(ctx, nil)
		if err != nil {
			return err
		}
		defer tx.Rollback()
		if _, err := tx.ExecContext(ctx, statement, payload); err != nil {
			return err
		}
		return end(tx)
	}
	if crc32.ChecksumIEEE([]byte(payload))%2 == 0 {
		_, err = db.ExecContext(ctx, takeEffect, payload)
	} else {
		err = inTx(takeEffect, (*sql.Tx).Commit)
	}
	if err != nil {
		return err
	}
	return inTx("INSERT INTO effects (event) VALUES ("+eventOfPayload+")", (*sql.Tx).Rollback)
}

func produce() error {
	var messages []*message.Message
	check(json.Unmarshal(must(os.ReadFile(job.File)), &messages))
	for burst := range slices.Chunk(messages, len(messages)/20+1) {
		if err := publisher.Publish(job.Topic, burst...); err != nil {
			return err
		}
		time.Sleep(job.Pause)
	}
	return publisher.Close()
}

func retryHeld() error {
	for _, reason := range []string{"failed", "permanent"} {
		if code := operate.Command(ctx, store, []string{"retry", "--reason", reason, "--yes"}); code != 0 {
			return fmt.Errorf("exit code %d", code)
		}
	}
	return nil
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
