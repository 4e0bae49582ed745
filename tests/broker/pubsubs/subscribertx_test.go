package pubsubs_test

import (
	"context"
	"testing"

	sql3 "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	sql4 "github.com/ThreeDotsLabs/watermill-sql/v4/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/attribute"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/contract"
)

func TestHandlerThatUsesTheSubscribersTransactionIsHeld(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		open  contract.Opener
		write func(context.Context) error
	}{
		"v3, taken for granted": {sqlV3(testdb.MySQL, ackDeadline), func(ctx context.Context) error {
			tx, _ := sql3.TxFromContext(ctx)
			_, err := tx.ExecContext(ctx, "SELECT 1")
			return err
		}},
		"v4, skipped if missing": {sqlQueueWithBatch(1, noAckDeadline), func(ctx context.Context) (err error) {
			if tx, ok := sql4.TxFromContext(ctx); ok {
				_, err = tx.ExecContext(ctx, "SELECT 1")
			}
			return err
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const held = "SELECT count(*) FROM held_messages WHERE reason = 'permanent' AND error LIKE '%TxFromContext%'"
			spans := tracetest.NewSpanRecorder()
			report := telemetry.Report(nil, sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans)))
			s := contract.Start(t, contract.Row{Open: tt.open, Options: []middleware.PluginOption{report}})
			s.On("order", 1, func(msg *message.Message) ([]*message.Message, error) { return nil, tt.write(msg.Context()) })
			s.Publish(t, "order", 1)
			testdb.Await(t, s.DB, 1, held)

			s.Operate(t, operate.Retry) // The code is not fixed yet.
			testdb.Await(t, s.DB, 1, held+" AND due_at IS NULL")
			require.Empty(t, s.Effects(t, "order"))

			s.On("order", 1, nil)
			s.Operate(t, operate.Retry)
			s.WantEffects(t, "order", 1)

			const releasedType = "github.com/watermillidempotent/watermill-idempotent/internal/executor.subscriberTxError"
			require.Contains(t, spans.Ended()[0].Attributes(), attribute.String("error.type", releasedType))
		})
	}
}

func TestSharedCodeMayLookForTheTransactionUnderOtherSubscribers(t *testing.T) {
	t.Parallel()
	s := contract.Start(t, contract.Row{Open: goChannel})
	s.On("order", 1, func(msg *message.Message) ([]*message.Message, error) {
		sql4.TxFromContext(msg.Context())
		return nil, nil
	})
	s.Publish(t, "order", 1)
	s.WantEffects(t, "order", 1)
}
