package middleware_test

import (
	"cmp"
	"context"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

func retentionOfDays(days int) []deduplicator.Option {
	return []deduplicator.Option{deduplicator.Retention(time.Duration(days)*24*time.Hour, deduplicator.TimeFromMetadata("occurred_at"))}
}

func saleOfAge(id string, days int) *message.Message {
	return event(id, "order_id", id, "occurred_at", time.Now().AddDate(0, 0, -days).Format(time.RFC3339))
}

// applyAndClean applies the event "old" as if ten days ago, and then deletes its key under a retention of a week.
func (r *rig) applyAndClean(d deployment) {
	r.Helper()
	s := r.deploy(d)
	s.deliverAndWantAck(saleOfAge("old", 10))
	s.stop()
	r.exec("UPDATE processed_messages SET processed_at = " + core.StoreOf(r.store).Database().Dialect.FromNow(-10*24*time.Hour))
	must(must(deduplicator.Open(r.Context(), r.db, retentionOfDays(7)...))(r).Clean(r.Context(), cmp.Or(d.handler, "stock")))(r)
	r.want(0, "SELECT COUNT(*) FROM processed_messages")
}

func TestCleanedEventStaysTooOldUnderALongerRetention(t *testing.T) {
	t.Parallel()
	deployingOnEach(t, func(r *rig, d deployment) {
		r.applyAndClean(d)
		r.exec("UPDATE entity_versions SET version = 2 * version") // The manual's statements leave the horizon as it is.
		noError(r, deduplicator.ForgetEntity(r.Context(), r.store, "stock", "sha256:cleaned"))

		d.store = retentionOfDays(30)
		s := r.deploy(d)
		s.deliverAndWantAck(saleOfAge("old", 10), saleOfAge("young", 6))
		s.wantSetAside("a shorter Retention has deleted the keys")
		r.wantEffects("old", "young")
	})
}

func TestRenameKeepsTheLaterHorizon(t *testing.T) {
	t.Parallel()
	onOne(t, func(r *rig) {
		r.applyAndClean(deployment{})
		r.exec("INSERT INTO entity_versions (consumer_name, entity, version, previous) VALUES ('merged', 'sha256:cleaned', 1, 1)")
		renamer := core.StoreOf(r.store).Renamer()
		noError(r, renamer.Rename(r.Context(), must(renamer.Plan(r.Context(), "stock", "merged"))(r), "alice", ""))

		s := r.deploy(deployment{handler: "merged", store: retentionOfDays(30)})
		s.deliverAndWantAck(saleOfAge("old", 10))
		s.wantSetAside("a shorter Retention has deleted the keys")
	})
}

func TestHandlerWithDeletedKeysNeedsARetention(t *testing.T) {
	t.Parallel()
	deploying(t, func(r *rig, d deployment) {
		const remedy = "delete the handler's row with the entity sha256:cleaned"
		r.applyAndClean(d)
		if d.isPlugin {
			_, router := r.assemble(d)
			ctx, cancel := context.WithTimeout(r.Context(), wait.Limit())
			defer cancel()
			require.ErrorContains(r, router.Run(ctx), remedy)
		} else {
			require.Contains(r, r.deploy(d).deliverAndWantWait(saleOfAge("old", 10)), remedy)
		}
		r.wantEffects("old")

		r.exec("DELETE FROM entity_versions WHERE consumer_name = 'stock' AND entity = 'sha256:cleaned'")
		r.deploy(d).deliverAndWantAck(saleOfAge("new", 0))
		r.wantEffects("old", "new")
	})
}

func TestRetentionMayGoWhereNoKeyWasDeleted(t *testing.T) {
	t.Parallel()
	deploying(t, func(r *rig, d deployment) {
		r.applyAndClean(deployment{handler: "other", group: "other"})
		d.store = retentionOfDays(7)
		s := r.deploy(d)
		s.deliverAndWantAck(saleOfAge("young", 0))
		s.stop()
		must(must(deduplicator.Open(r.Context(), r.db, d.store...))(r).Clean(r.Context(), "stock"))(r)

		d.store = nil
		r.deploy(d).deliverAndWantAck(saleOfAge("young", 0), saleOfAge("late", 10))
		r.wantEffects("old", "young", "late")
	})
}
