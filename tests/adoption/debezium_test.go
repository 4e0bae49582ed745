package adoption_test

import (
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// change reads a field of a change event, with or without Kafka Connect's schema envelope.
func change(pointer string) deduplicator.KeyFunc {
	return deduplicator.FirstOf(deduplicator.FromWrappedJSON("/payload"+pointer), deduplicator.FromWrappedJSON(pointer))
}

// skipTombstones acks the empty record that follows a delete event.
func skipTombstones(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		if len(msg.Payload) == 0 {
			return nil, nil
		}
		return next(msg)
	}
}

func TestDebeziumRecipe(t *testing.T) {
	t.Parallel()
	key, row := deduplicator.FromDebezium("id"), deduplicator.FromDebeziumRow("id")

	for converter, format := range map[string]string{
		"plain":           "%s",
		"with schema":     `{"schema":{"type":"struct"},"payload":%s}`,
		"schema registry": "\x00\x00\x00\x00\x2a%s",
	} {
		t.Run(converter, func(t *testing.T) {
			t.Parallel()
			a, q := newApp(t), make(queue)
			router := a.Router(t, middleware.Deduplicate(a.Store, key, middleware.Fingerprint(nil), middleware.KeepOrder(row)))
			router.AddMiddleware(skipTombstones)
			q.consume(t, router, func(msg *message.Message) error {
				lsn, err := ordering.VersionFrom(change("/source/lsn"))(msg)
				if err != nil {
					return err
				}
				return a.Insert(middleware.Tx(msg.Context()), "orders", lsn)
			})

			// After a crash, the connector sends the same changes with a new processing time.
			for processedAt := range 2 {
				event := func(op, before, after string, lsn int) *message.Message {
					value := fmt.Sprintf(`{"before":%s,"after":%s,"source":{"lsn":%d},"op":%q,"ts_ms":%d}`,
						before, after, lsn, op, processedAt)
					return message.NewMessage("", fmt.Appendf(nil, format, value))
				}
				q.send(t,
					event("r", `null`, `{"id":1}`, 100), // The rows of a snapshot share a position.
					event("r", `null`, `{"id":2}`, 100),
					event("r", `null`, `{"id":2,"tenant":"b"}`, 100), // The extractors were not told of this column.
					event("u", `null`, `{"id":1}`, 90),               // written before the snapshot and committed after it
					event("d", `{"id":2}`, `null`, 120),              // A new primary key is a delete, a tombstone and a create.
					message.NewMessage("", nil),
					event("c", `null`, `{"id":3}`, 120),
				)
			}
			require.Equal(t, []int{100, 100, 100, 90, 120, 120}, a.Effects(t, "orders"))
			a.AwaitHeld(t, 0)
		})
	}
}
