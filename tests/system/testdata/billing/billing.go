// This file adds an outbox, a ledger call and KeyFor to the README's service. It is written for the last release.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"net/url"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

var (
	job struct{ Version, DSN, BrokerURL, Topic, ProviderURL string }

	outbox  *deduplicator.Outbox
	charges *ledger.Ledger
)

// The README's main is never reached.
func init() {
	child.Main(func(settings []byte, _ func(string)) error {
		if err := json.Unmarshal(settings, &job); err != nil {
			return err
		}
		if err := errors.Join(os.Setenv("POSTGRES_DSN", job.DSN), os.Setenv("BROKER_URL", job.BrokerURL)); err != nil {
			return err
		}
		if err := serve(); err != nil {
			return err
		}
		os.Exit(0)
		return nil
	})
}

func addBilling(router *message.Router, store *deduplicator.Store, publisher message.Publisher) *deduplicator.Outbox {
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(job.DSN)))
	db.SetMaxOpenConns(3)
	charges = must(ledger.New(context.Background(), store, db, ""))
	outbox = deduplicator.NewOutbox(store, publisher)
	router.AddPlugin(outbox.Plugin)
	return outbox
}

// billAndSaveStatus charges for the event, records it with its invoice's UUID, and publishes that invoice.
func billAndSaveStatus(msg *message.Message) error {
	ctx, event := msg.Context(), msg.Metadata.Get("event_id")
	mailKey := ledger.KeyFor(ctx, "mail")
	_, err := ledger.Do(ctx, charges, ledger.RetryWithKey("charge", 24*time.Hour), event,
		func(ctx context.Context, key string) (bool, error) {
			return true, callProvider(ctx, url.Values{"event": {event}, "version": {job.Version}, "keys": {key + " " + mailKey}})
		})
	if err != nil {
		return err
	}
	invoice := message.NewMessage(watermill.NewUUID(), nil)
	invoice.Metadata.Set("order_id", msg.Metadata.Get("order_id"))
	const record = "INSERT INTO effects VALUES ($1, $2, $3)"
	if _, err := middleware.Tx(ctx).ExecContext(ctx, record, event, invoice.UUID, job.Version); err != nil {
		return err
	}
	return errors.Join(outbox.Publish(ctx, middleware.Tx(ctx), job.Topic+".invoices", invoice), saveStatus(msg))
}

func callProvider(ctx context.Context, query url.Values) error {
	request := must(http.NewRequestWithContext(ctx, http.MethodPost, job.ProviderURL+"?"+query.Encode(), nil))
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	return response.Body.Close()
}
