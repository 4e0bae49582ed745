package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stripe/stripe-go/v85"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// order is the payload of an event. Customer and Card are Stripe's ids of a customer and a saved payment method.
type order struct {
	ID, Customer, Card string
	Cents              int64
}

// payment is the result of a charge. The ledger stores it as JSON.
type payment struct{ ID, Status string }

func newStripeClient(url, secret string) *stripe.Client {
	backends := stripe.NewBackendsWithConfig(&stripe.BackendConfig{
		URL:               &url,
		HTTPClient:        &http.Client{Transport: &ledger.Transport{}},
		MaxNetworkRetries: stripe.Int64(0), // The middlewares retry, with no transaction open.
	})
	return stripe.NewClient(secret, stripe.WithBackends(backends))
}

// chargeOrders returns a handler that charges an order's card, and saves whether that succeeded or was declined.
func chargeOrders(effects *ledger.Ledger, client *stripe.Client) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		var o order
		if err := json.Unmarshal(msg.Payload, &o); err != nil {
			return middleware.Permanent(err)
		}
		ctx := msg.Context()

		// Stripe remembers an idempotency key for at least a day.
		charge := ledger.RetryWithKey("charge", 24*time.Hour)
		paid, err := ledger.Do(ctx, effects, charge, o.Cents, func(ctx context.Context, key string) (payment, error) {
			ctx, cancel := context.WithTimeout(ctx, 10*time.Second) // http.Client.Timeout can erase ledger.ErrNotDone.
			defer cancel()
			params := paymentParams(o)
			params.SetIdempotencyKey(key)
			return chargeOutcome(client.V1PaymentIntents.Create(ctx, params))
		})
		if err != nil {
			return err
		}
		_, err = middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO payments VALUES ($1, $2, $3)", o.ID, paid.ID, paid.Status)
		return err
	}
}

// paymentParams uses only the message, because Stripe refuses a repeated key whose parameters have changed.
func paymentParams(o order) *stripe.PaymentIntentCreateParams {
	return &stripe.PaymentIntentCreateParams{
		Amount:             &o.Cents,
		Currency:           stripe.String("eur"),
		Customer:           &o.Customer,
		PaymentMethod:      &o.Card,
		PaymentMethodTypes: []*string{stripe.String("card")},
		Confirm:            stripe.Bool(true),
		OffSession:         stripe.Bool(true),
		Metadata:           map[string]string{"order_id": o.ID}, // An operator can search for it.
	}
}

// chargeOutcome turns Stripe's response into what a call of the ledger returns. It does not wrap a *stripe.Error, whose
// text can include the payment's client secret, and would reach the log and the poison queue.
func chargeOutcome(intent *stripe.PaymentIntent, err error) (payment, error) {
	if err == nil {
		return payment{ID: intent.ID, Status: string(intent.Status)}, nil
	}
	response, ok := errors.AsType[*stripe.Error](err)
	if !ok { // No response from Stripe.
		return payment{}, fmt.Errorf("%w: %w", deduplicator.ErrUnavailable, err)
	}
	err = fmt.Errorf("stripe request %s: %d %s", response.RequestID, response.HTTPStatusCode, response.Code)
	switch response.HTTPStatusCode {
	case http.StatusPaymentRequired:
		return payment{Status: "declined"}, nil
	case http.StatusConflict, http.StatusBadGateway, http.StatusServiceUnavailable, http.StatusGatewayTimeout:
		err = fmt.Errorf("%w: %w", deduplicator.ErrUnavailable, err)
	case http.StatusUnauthorized, http.StatusForbidden, http.StatusTooManyRequests: // 403: the API key lacks a permission.
		err = fmt.Errorf("%w: %w: %w", deduplicator.ErrUnavailable, ledger.ErrNotDone, err)
	case http.StatusBadRequest, http.StatusNotFound:
		if response.Type != stripe.ErrorTypeIdempotency { // Otherwise an earlier request may have charged.
			err = middleware.Permanent(err)
		}
	}
	return payment{}, err
}
