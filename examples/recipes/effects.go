package recipes

import (
	"context"
	"database/sql"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

type paymentProvider interface {
	// Charge takes effect once for each key.
	Charge(ctx context.Context, order, key string) (receipt string, err error)

	// Receipt looks up a charge by its key.
	Receipt(ctx context.Context, key string) (receipt string, happened bool, err error)
}

// newCharging returns a handler that charges each order once, and its ledger.
func newCharging(
	ctx context.Context, store *deduplicator.Store, ledgerDB *sql.DB, provider paymentProvider,
) (message.NoPublishHandlerFunc, *ledger.Ledger, error) {
	effects, err := ledger.New(ctx, store, ledgerDB)
	if err != nil {
		return nil, nil, err
	}
	charge := ledger.RetryWithKey("charge", 24*time.Hour)
	handler := func(msg *message.Message) error {
		ctx, order := msg.Context(), string(msg.Payload)
		receipt, err := ledger.Do(ctx, effects, charge, order, func(ctx context.Context, key string) (string, error) {
			return provider.Charge(ctx, order, key)
		})
		if err != nil {
			return err
		}
		_, err = middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO receipts VALUES ($1, $2)", order, receipt)
		return err
	}
	return handler, effects, nil
}

// resolveCharges asks the provider about the charges whose outcome is unknown.
func resolveCharges(ctx context.Context, effects *ledger.Ledger, provider paymentProvider) error {
	unknown, err := effects.Unknown(ctx, 100)
	if err != nil {
		return err
	}
	for _, effect := range unknown {
		if effect.Effect != "charge" || effect.Age < time.Minute { // A younger one's message may not be held yet.
			continue
		}
		receipt, happened, err := provider.Receipt(ctx, effect.Key)
		if err == nil {
			err = effects.Resolve(ctx, effect, receipt, happened)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
