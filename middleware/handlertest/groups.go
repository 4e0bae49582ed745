package handlertest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/scratch"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const (
	groupSize = 8

	// groupTries allows for a busy machine, on which a group can end after its first message.
	groupTries = 5
)

// TestGroups checks that handler has the same effect with [middleware.Groups] as without. It finds state that one
// message leaves to the next in a shared transaction, such as SET LOCAL or a temporary table, and a [middleware.Batch]
// handler that loses one of two events for the same row.
//
// It runs eight messages one by one and eight more as a group. Both runs must change effect, a query for one whole
// number, by the same amount, and the same number of messages must fail. NewMessage gets the position in the run, 0 to
// 7: use it to mix tenants, to repeat an entity, and to add messages that must be rejected.
//
// What the handler writes stays in db; the tables of the deduplicator are dropped at the end.
func TestGroups(
	t testing.TB, db *sql.DB, handler message.NoPublishHandlerFunc, newMessage func(i int) *message.Message, effect string,
) {
	t.Helper()
	c := &comparison{rig: &rig{db: db, query: effect}, broker: aheadtest.New(1), newMessage: newMessage}
	c.broker.Timeout = patience
	c.rig.store = scratch.Open(t, db, c.rig.hook, nil)
	watched := func(msg *message.Message) error {
		tx := middleware.Tx(msg.Context())
		middleware.AfterCommit(msg.Context(), func() {
			if c.lastCommit.Swap(tx) == tx {
				c.shared.Store(true)
			}
		})
		return handler(msg)
	}
	c.rig.withRouter(t, c.broker, watched, c.compare,
		middleware.Groups(groupSize), middleware.Retry(middleware.RetryPolicy{MaxAttempts: 1}))
}

type comparison struct {
	rig        *rig
	broker     *aheadtest.Broker
	newMessage func(i int) *message.Message

	lastCommit atomic.Pointer[sql.Tx]
	shared     atomic.Bool // Two messages have committed together.
}

// totals is the effect and the number of failed messages, or the change of these.
type totals struct{ effect, failed int64 }

func (c *comparison) compare(ctx context.Context) error {
	single, err := c.run(ctx, 1)
	if err != nil {
		return err
	}
	if single.effect == 0 {
		return errors.Join(fmt.Errorf("%d messages have not changed %q", groupSize, c.rig.query), c.rig.held(ctx))
	}
	for range groupTries {
		grouped, err := c.run(ctx, groupSize)
		switch {
		case err != nil:
			return err
		case grouped != single:
			return fmt.Errorf("one by one, messages changed %q by %d and %d failed; as a group by %d and %d failed. "+
				"Does the handler rely on SET LOCAL, a temporary table or a deferred check, or update a row once for "+
				"several messages?", c.rig.query, single.effect, single.failed, grouped.effect, grouped.failed)
		case c.shared.Load():
			return nil
		}
	}
	return errors.New("no two messages have shared a transaction, so Groups only slows this handler down: " +
		"it fails after another message, uses the ledger, or takes more than 100 ms")
}

// run delivers one run of messages, together of them at a time, and returns what they have changed.
func (c *comparison) run(ctx context.Context, together int) (totals, error) {
	before, err := c.totals(ctx)
	if err != nil {
		return totals{}, err
	}
	messages := make([]*message.Message, groupSize)
	for i := range messages {
		messages[i] = c.newMessage(i)
		envelope.Set(messages[i], keyField, watermill.NewUUID())
	}
	for part := range slices.Chunk(messages, together) {
		c.broker.Add(0, part...)
		c.broker.Wait()
	}
	after, err := c.totals(ctx)
	return totals{effect: after.effect - before.effect, failed: after.failed - before.failed}, err
}

func (c *comparison) totals(ctx context.Context) (now totals, err error) {
	now.effect, err = c.rig.effect(ctx)
	if err != nil {
		return now, err
	}
	db := c.rig.store.Database()
	err = read(ctx, db.DB, db.Bind("SELECT COUNT(*) FROM {held_messages}"), &now.failed)
	return now, err
}
