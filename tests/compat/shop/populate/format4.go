//go:build !release_6722ff1 && !release_f711f4e

package main

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/compat/shop"
)

// populateFormat4 fills the tables of schema steps 3 and 4: it rests a handler, and schedules two messages.
func populateFormat4(ctx context.Context, s *shop.Shop, db *sql.DB) {
	restMail(ctx, s, db)

	soon, late := shop.Event{Name: "scheduled-1"}.Message(), shop.Event{Name: "scheduled-2"}.Message()
	delay.Message(soon, delay.For(2*time.Second))
	delay.Message(late, delay.For(time.Hour))
	tx := must(db.BeginTx(ctx, nil))
	check(s.Outbox.Publish(ctx, tx, "outputs", soon, late))
	check(tx.Commit())
}

// restMail runs a handler whose provider asks for an hour's rest. Its message stays unacked.
func restMail(ctx context.Context, s *shop.Shop, db *sql.DB) {
	input := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	check(input.Publish(shop.Mail, shop.Event{Name: "mail-1"}.Message()))
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(middleware.Deduplicate(s.Store, deduplicator.FromUUID(), shop.AnyOrder()...))
	router.AddConsumerHandler(shop.Mail, shop.Mail, input, func(*message.Message) error {
		return middleware.RestHandler(errors.New("too many requests"), time.Hour)
	})
	go func() { check(router.Run(ctx)) }()
	for rests := 0; rests == 0; time.Sleep(20 * time.Millisecond) {
		check(db.QueryRowContext(ctx, "SELECT COUNT(*) FROM handler_rests").Scan(&rests))
	}
}
