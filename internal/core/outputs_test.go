package core_test

import (
	"database/sql"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

// publish stores messages in a transaction of their own.
func publish(t *testing.T, db *sql.DB, outbox *deduplicator.Outbox, topic string, messages ...*message.Message) {
	t.Helper()
	tx := must(db.BeginTx(t.Context(), nil))(t)
	noError(t, outbox.Publish(t.Context(), tx, topic, messages...))
	noError(t, tx.Commit())
}
