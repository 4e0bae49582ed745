package recipes

import (
	"context"
	"database/sql"
	"errors"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/components/requestreply"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// withdrawal is a command that pays for an order. Its sender sets the metadata event_id and order_id, as for an event.
type withdrawal struct {
	OrderID string
	Account string
	Amount  int
}

// receipt is the reply to a withdrawal. Refusal is empty if the money was withdrawn.
type receipt struct{ Refusal string }

// addTeller answers withdrawals with Watermill's requestreply. Config has the reply topics and the callers' subscriber,
// and the outbox's plugin must be on the router.
func addTeller(commands *cqrs.CommandProcessor, outbox *deduplicator.Outbox, config requestreply.PubSubBackendConfig) error {
	config.Publisher = outbox.Publisher() // The reply commits with the handler's writes.
	config.ModifyNotificationMessage = identifyReply
	backend, err := requestreply.NewPubSubBackend(config, requestreply.BackendPubsubJSONMarshaler[receipt]{})
	if err != nil {
		return err
	}
	return commands.AddHandlers(requestreply.NewCommandHandlerWithResult("teller", backend, withdraw))
}

// identifyReply gives a reply its id, and the field that the publisher's Config.Key reads. Each reply has a partition
// key of its own, so that one which cannot be delivered delays no other message.
func identifyReply(reply *message.Message, params requestreply.PubSubBackendOnCommandProcessedParams) error {
	reply.Metadata.Set("event_id", reply.UUID)
	reply.Metadata.Set("order_id", string(params.OperationID))
	return nil
}

// withdraw returns an error only if the command should be tried again. That rolls back the reply too.
func withdraw(ctx context.Context, w *withdrawal) (receipt, error) {
	if w.Amount <= 0 {
		return receipt{Refusal: "the amount must be positive"}, nil
	}
	tx := middleware.Tx(ctx)
	var balance int
	err := tx.QueryRowContext(ctx, "SELECT balance FROM accounts WHERE id = $1 FOR UPDATE", w.Account).Scan(&balance)
	if errors.Is(err, sql.ErrNoRows) {
		return receipt{Refusal: "the account is unknown"}, nil
	}
	if err != nil {
		return receipt{}, err
	}
	if balance < w.Amount {
		return receipt{Refusal: "the balance is too low"}, nil // before any write, since nil commits
	}
	_, err = tx.ExecContext(ctx, "UPDATE accounts SET balance = balance - $1 WHERE id = $2", w.Amount, w.Account)
	return receipt{}, err
}
