//go:build unix

// Timer is the service of the system tests for scheduled messages. It schedules timeouts, cancels some around their due
// time, and records both in the table timeouts. Its broker is its standard output.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	_ "github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb" // It links the drivers.
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

type service struct {
	Driver, DSN string

	db     *sql.DB
	store  *deduplicator.Store
	outbox *deduplicator.Outbox
	report func(line string)
}

func main() {
	child.Main(func(settings []byte, report func(string)) (err error) {
		s := &service{report: report}
		if err := json.Unmarshal(settings, s); err != nil {
			return err
		}
		if s.db, err = sql.Open(s.Driver, s.DSN); err != nil {
			return err
		}
		s.db.SetMaxOpenConns(6)
		s.db.SetMaxIdleConns(6)
		ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
		defer stop()
		for async.Pause(ctx, 100*time.Millisecond) { // As a supervisor would.
			fmt.Fprintln(os.Stderr, "ended:", s.run(ctx))
		}
		return ctx.Err()
	})
}

func (s *service) run(ctx context.Context) (err error) {
	if s.store, err = deduplicator.Open(ctx, s.db, stores.OptionsFor(s.Driver)...); err != nil {
		return err
	}
	s.outbox = deduplicator.NewOutbox(s.store, s)
	orders := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router := message.NewDefaultRouter(watermill.NewStdLogger(false, false))
	router.AddPlugin(middleware.Deduplicate(s.store, deduplicator.FromUUID(), middleware.AnyOrder()), s.outbox.Plugin)
	router.AddHandler("place", "orders", orders, "timeouts", s, func(msg *message.Message) ([]*message.Message, error) {
		timeout, err := newTimeout(msg.Context(), middleware.Tx(msg.Context()))
		return []*message.Message{timeout}, err
	})
	defer async.Background(ctx, func(ctx context.Context) {
		select {
		case <-router.Running():
			s.work(ctx, orders)
		case <-ctx.Done():
		}
	})()
	return router.Run(ctx)
}

// work goes on until the test inserts a row into finished. It ignores errors, because the table says what was committed.
func (s *service) work(ctx context.Context, orders message.Publisher) {
	for async.Pause(ctx, 100*time.Millisecond) {
		if s.db.QueryRowContext(ctx, "SELECT 1 FROM finished").Scan(new(int)) == nil {
			return
		}
		_ = orders.Publish("orders", message.NewMessage(watermill.NewUUID(), nil))
		_ = sqldb.InTx(ctx, s.db, nil, func(tx *sql.Tx) error {
			timeout, err := newTimeout(ctx, tx)
			if err != nil {
				return err
			}
			return s.outbox.Publish(ctx, tx, "timeouts", timeout)
		})
		_ = s.cancelOne(ctx)
	}
}

func newTimeout(ctx context.Context, tx *sql.Tx) (*message.Message, error) {
	msg, due := message.NewMessage(watermill.NewUUID(), nil), time.Now().Unix()
	msg.Metadata.Set(ordering.PartitionKeyMetadata, msg.UUID[:1])
	due += 1 + rand.Int64N(4)                           //nolint:gosec // It is no secret.
	delay.Message(msg, delay.Until(time.Unix(due, -1))) // It is due at the end of the second before.
	_, err := tx.ExecContext(ctx, fmt.Sprintf("INSERT INTO timeouts VALUES ('%s', %d, 'waiting')", msg.UUID, due))
	return msg, err
}

// Publish refuses a message now and then.
func (s *service) Publish(_ string, messages ...*message.Message) error {
	for _, msg := range messages {
		if rand.IntN(50) == 0 { //nolint:gosec // It is no secret.
			return fmt.Errorf("%s is refused", msg.UUID)
		}
		s.report(fmt.Sprint(msg.UUID, " ", time.Now().Unix()))
	}
	return nil
}

func (*service) Close() error { return nil }
