package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/examples/pgx/sqlc"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// OrderPlaced asks the shop to reserve the order's product.
type OrderPlaced struct{ EventID, OrderID, Product string }

// OrderDecided says that an order is "reserved" or "refused".
type OrderDecided struct{ EventID, OrderID, Status string }

// OrderViewed says that a customer has looked at an order.
type OrderViewed struct{ EventID, OrderID string }

type shop struct {
	db      *pgxstore.Pool // instead of *pgxpool.Pool
	queries *sqlc.Queries
	bus     *cqrs.EventBus
}

// inTx runs work in a transaction. In a message handler, that is a savepoint of the message's transaction.
func (s shop) inTx(ctx context.Context, work func(context.Context, *sqlc.Queries) error) error {
	tx, err := s.db.Begin(ctx)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback(ctx) }()
	ctx = pgxstore.WithTx(ctx, tx) // added
	if err := work(ctx, s.queries.WithTx(tx)); err != nil {
		return err
	}
	return middleware.Commit(ctx) // instead of tx.Commit(ctx)
}

// placeOrder commits an order together with its event.
func (s shop) placeOrder(w http.ResponseWriter, r *http.Request) {
	id, product := r.PathValue("id"), r.FormValue("product")
	err := s.inTx(r.Context(), func(ctx context.Context, queries *sqlc.Queries) error {
		if err := queries.InsertOrder(ctx, sqlc.InsertOrderParams{ID: id, Product: product}); err != nil {
			return err
		}
		return s.bus.Publish(ctx, OrderPlaced{EventID: watermill.NewUUID(), OrderID: id, Product: product})
	})
	if err != nil {
		fail(w, err)
	}
}

// viewOrder has no transaction, so its query goes to the pool, and its event is stored at once.
func (s shop) viewOrder(w http.ResponseWriter, r *http.Request) {
	id := r.PathValue("id")
	status, err := s.queries.GetStatus(r.Context(), id)
	if err == nil {
		err = s.bus.Publish(r.Context(), OrderViewed{EventID: watermill.NewUUID(), OrderID: id})
	}
	if err != nil {
		fail(w, err)
		return
	}
	_, _ = fmt.Fprintln(w, status)
}

func fail(w http.ResponseWriter, err error) {
	status := http.StatusNotFound
	if !errors.Is(err, pgx.ErrNoRows) {
		log.Print(err)
		status = http.StatusInternalServerError
	}
	http.Error(w, http.StatusText(status), status)
}

var errOutOfStock = errors.New("out of stock")

// reserve handles OrderPlaced. Its writes and its event commit together, when it has returned nil.
func (s shop) reserve(msg *message.Message) error {
	var order OrderPlaced
	if err := json.Unmarshal(msg.Payload, &order); err != nil {
		return middleware.Permanent(err)
	}
	ctx, status := msg.Context(), "reserved"
	if err := s.takeStock(ctx, order); errors.Is(err, errOutOfStock) {
		status = "refused"
	} else if err != nil {
		return fmt.Errorf("take stock: %w", err) // The message is retried.
	}
	if err := s.queries.SetStatus(ctx, sqlc.SetStatusParams{ID: order.OrderID, Status: status}); err != nil {
		return err
	}
	return s.bus.Publish(ctx, OrderDecided{EventID: watermill.NewUUID(), OrderID: order.OrderID, Status: status})
}

func (s shop) takeStock(ctx context.Context, order OrderPlaced) error {
	return s.inTx(ctx, func(ctx context.Context, queries *sqlc.Queries) error {
		taken, err := queries.TakeStock(ctx, order.Product)
		if err == nil && taken == 0 {
			return errOutOfStock
		}
		return err
	})
}
