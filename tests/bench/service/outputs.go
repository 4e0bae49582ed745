package main

import (
	"context"
	"database/sql"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// This file has both sides of Config.Output.

const outputTopic = "invoices"

// counting is a publisher that counts each message as an event that is done, and discards it.
type counting struct{ service *service }

func (c counting) Publish(_ string, messages ...*message.Message) error {
	for range messages {
		c.service.countDone()
	}
	return nil
}

func (counting) Close() error { return nil }

// withOutput returns a handler that also returns a message with the event's payload.
func withOutput(handle message.NoPublishHandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		return []*message.Message{message.NewMessage(watermill.NewUUID(), msg.Payload)}, handle(msg)
	}
}

func storeOutputByHand(ctx context.Context, tx *sql.Tx, e event) error {
	const insert = "INSERT INTO own_outbox (topic, uuid, entity, payload) VALUES ($1, $2, $3, $4)"
	_, err := tx.ExecContext(ctx, insert, outputTopic, watermill.NewUUID(), e.entity, e.payload)
	return err
}

// startRelayByHand starts the relay of a hand-written outbox, and returns the function that wakes it after a commit.
func (s *service) startRelayByHand(ctx context.Context) (wake func()) {
	must(s.db.ExecContext(ctx, "CREATE TABLE own_outbox"+
		" (id bigserial PRIMARY KEY, topic text NOT NULL, uuid text NOT NULL, entity text NOT NULL, payload bytea NOT NULL)"))
	woken := make(chan struct{}, 1)
	go func() {
		for range woken {
			check(sqldb.InTx(ctx, s.db, nil, func(tx *sql.Tx) error { return s.relayByHand(ctx, tx) }))
		}
	}()
	return func() {
		select {
		case woken <- struct{}{}:
		default:
		}
	}
}

// relayByHand publishes all stored outputs in order, and deletes them.
func (s *service) relayByHand(ctx context.Context, tx *sql.Tx) error {
	rows, err := tx.QueryContext(ctx, "WITH taken AS (DELETE FROM own_outbox RETURNING *) SELECT uuid, payload FROM taken ORDER BY id")
	outputs, err := sqldb.Collect(rows, err, func(scan sqldb.Scan) (*message.Message, error) {
		var uuid string
		var payload []byte
		err := scan(&uuid, &payload)
		return message.NewMessage(uuid, payload), err
	})
	if err != nil {
		return err
	}
	return counting{s}.Publish(outputTopic, outputs...)
}
