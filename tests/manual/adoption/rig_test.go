// Package adoption_test follows the recipes of docs/start/adopting.md.
package adoption_test

import (
	"context"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

const handlerName = "stock"

// anyTopic is for a [queue], which ignores the topic.
const anyTopic = ""

// queue is a broker with one topic and competing consumers. Publish returns when a consumer has acked the message,
// and redelivers it until then.
type queue chan *message.Message

func (q queue) Publish(_ string, messages ...*message.Message) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for len(messages) > 0 {
		delivery := messages[0].Copy()
		select {
		case q <- delivery:
		case <-ctx.Done():
			return fmt.Errorf("waiting for a handler to take %s: %w", wait.Describe(messages[0]), ctx.Err())
		}
		select {
		case <-delivery.Acked():
			messages = messages[1:]
		case <-delivery.Nacked():
		case <-ctx.Done():
			return fmt.Errorf("waiting for the ack of %s: %w", wait.Describe(messages[0]), ctx.Err())
		}
	}
	return nil
}

func (q queue) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	out := make(chan *message.Message)
	go func() {
		defer close(out)
		for {
			select {
			case msg := <-q:
				out <- msg // A router reads until the channel is closed.
			case <-ctx.Done():
				return
			}
		}
	}()
	return out, nil
}

func (queue) Close() error { return nil }

func (q queue) send(t *testing.T, messages ...*message.Message) {
	t.Helper()
	require.NoError(t, q.Publish(anyTopic, messages...))
}

// deliverNumbered sends an entity's events with these numbers, and waits for each ack. A repeated number is a duplicate.
func (q queue) deliverNumbered(t *testing.T, entity string, numbers ...int) {
	t.Helper()
	for _, number := range numbers {
		q.send(t, app.Event(entity, number))
	}
}

// consume runs router with one handler on the queue.
func (q queue) consume(t *testing.T, router *message.Router, handler message.NoPublishHandlerFunc) (stop func()) {
	t.Helper()
	router.AddConsumerHandler(handlerName, "orders", q, handler)
	return routers.Run(t, router)
}

func newApp(t *testing.T) *app.App {
	t.Helper()
	return app.New(t, testdb.Create(t, testdb.SQLite))
}

// documentedSQL returns the statement that follows a comment in docs/start/adopting.md.
func documentedSQL(t *testing.T, comment string) string {
	t.Helper()
	page := testdb.Must(os.ReadFile("../../../docs/start/adopting.md"))(t)
	_, rest, found := strings.Cut(string(page), "-- "+comment+"\n")
	require.True(t, found, "no statement under %q", comment)
	statement, _, _ := strings.Cut(rest, ";")
	return statement
}
