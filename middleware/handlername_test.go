package middleware_test

import (
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
)

var statementInRefusal = regexp.MustCompile(`DELETE FROM .*'`)

func TestServiceWaitsUnderAnotherServicesHandlerName(t *testing.T) {
	t.Parallel()
	deployingOnEach(t, func(r *rig, stock deployment) {
		first := r.deploy(stock)
		first.deliverAndWantAck(change("1", "a", 1, "sold"))
		first.stop()

		billing := stock
		billing.service, billing.group = "billing", "billing"
		refused := r.deploy(billing)
		refusal := refused.deliverAndWantWait(change("1", "a", 1, "sold"))
		require.Contains(r, refusal, `belongs to the service "stock"`)

		named := billing
		named.handler = "billing"
		r.deploy(named).deliverAndWantAck(change("1", "a", 1, "sold"))
		r.wantEffects("1", "1")

		r.exec(statementInRefusal.FindString(refusal)) // The handler moves to a third service.
		billing.service, billing.group = "warehouse", "warehouse"
		r.deploy(billing).deliverAndWantAck(change("1", "a", 1, "sold"), change("2", "b", 1, "sold"))
		r.wantEffects("1", "1", "2")
	})
}

func TestPluginAndMiddlewaresSeeEachOthersHandlerNames(t *testing.T) {
	t.Parallel()
	deploying(t, func(r *rig, d deployment) {
		first := r.deploy(d)
		first.deliverAndWantAck(change("1", "a", 1, "sold"))
		first.stop()
		r.deploy(deployment{isPlugin: !d.isPlugin, handler: "renamed"}).deliverAndWantWait(change("1", "a", 1, "sold"))
		r.deploy(deployment{isPlugin: !d.isPlugin, service: "billing", group: "billing"}).deliverAndWantWait(change("1", "a", 1, "sold"))
	})
}

func TestHandlersNameIsCheckedOnAQueueWithoutAConsumerGroup(t *testing.T) {
	t.Parallel()
	deploying(t, func(r *rig, d deployment) {
		d.namesQueue, d.group = true, "orders_stock"
		first := r.deploy(d)
		first.deliverAndWantAck(change("1", "a", 1, "sold"))
		first.stop()

		billing, renamed := d, d
		billing.service, billing.group, renamed.handler = "billing", "orders_billing", "renamed"
		require.Contains(r, r.deploy(billing).deliverAndWantWait(change("1", "a", 1, "sold")), `belongs to the service "stock"`)
		require.Contains(r, r.deploy(renamed).deliverAndWantWait(change("1", "a", 1, "sold")), `under the handler name "stock"`)

		// The service can still move from its queue to a consumer group.
		r.deploy(deployment{isPlugin: d.isPlugin}).deliverAndWantAck(change("1", "a", 1, "sold"), change("2", "b", 1, "sold"))
		r.wantEffects("1", "2")
	})
}

func TestServiceWaitsUnderAnotherServicesHandlerNameOnAnySubscriber(t *testing.T) {
	t.Parallel()
	for name, hidesGroup := range map[string][2]bool{"both": {true, true}, "the owner": {true, false}, "the other": {false, true}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onOne(t, func(r *rig) {
				r.deploy(deployment{hidesGroup: hidesGroup[0]}).deliverAndWantAck(change("1", "a", 1, "sold"))

				billing := deployment{service: "billing", group: "billing", hidesGroup: hidesGroup[1]}
				refusal := r.deploy(billing).deliverAndWantWait(change("1", "a", 1, "sold"))
				require.Contains(r, refusal, `belongs to the service "stock"`)

				named := billing
				named.handler = "billing"
				r.deploy(named).deliverAndWantAck(change("1", "a", 1, "sold"))
				r.wantEffects("1", "1")

				r.exec(statementInRefusal.FindString(refusal)) // The handler moves for good.
				r.deploy(deployment{service: "warehouse", hidesGroup: true}).deliverAndWantAck(change("1", "a", 1, "sold"))
				r.wantEffects("1", "1")
			})
		})
	}
}

func TestServiceWithoutAKnownGroupKeepsItsHandlerThroughChanges(t *testing.T) {
	t.Parallel()
	onOne(t, func(r *rig) {
		for _, next := range []deployment{
			{hidesGroup: true},
			{hidesGroup: true, service: "warehouse", poisonTopic: "stock.poison"},
			{hidesGroup: true, service: "warehouse"},
			{service: "warehouse"}, // It moves to this library's subscriber, and back.
			{hidesGroup: true, service: "warehouse"},
			{hidesGroup: true, service: "warehouse", isPlugin: true},
		} {
			s := r.deploy(next)
			s.deliverAndWantAck(change("1", "a", 1, "sold"))
			s.stop()
		}
		r.wantEffects("1")
	})
}

func TestServiceKeepsItsHandlerThroughChanges(t *testing.T) {
	t.Parallel()
	deploying(t, func(r *rig, d deployment) {
		for _, next := range []deployment{
			d,
			{isPlugin: d.isPlugin, group: "stock16"}, // Resharding takes a new consumer group.
			{isPlugin: d.isPlugin, group: "stock16", service: "warehouse"}, // The handler moves with its consumer group.
			{isPlugin: !d.isPlugin, group: "stock16", service: "warehouse"},
		} {
			s := r.deploy(next)
			s.deliverAndWantAck(change("1", "a", 1, "sold"))
			s.stop()
		}
		r.wantEffects("1")
	})
}

func TestHandlerThatIsRenamedOnlyInTheCodeWaits(t *testing.T) {
	t.Parallel()
	deployingOnEach(t, func(r *rig, d deployment) {
		first := r.deploy(d)
		first.deliverAndWantAck(change("1", "a", 1, "sold"))
		first.stop()

		d.handler = "stock-orders"
		refused := r.deploy(d)
		require.Contains(r, refused.deliverAndWantWait(change("1", "a", 1, "sold")), `under the handler name "stock"`)

		renamer := core.StoreOf(r.store).Renamer()
		noError(r, renamer.Rename(r.Context(), must(renamer.Plan(r.Context(), "stock", d.handler))(r), "alice", ""))
		r.deploy(d).deliverAndWantAck(change("1", "a", 1, "sold"), change("2", "b", 1, "sold"))
		r.wantEffects("1", "2")
	})
}

func TestNewHandlerCanTakeOverAConsumerGroup(t *testing.T) {
	t.Parallel()
	deploying(t, func(r *rig, d deployment) {
		first := r.deploy(d)
		first.deliverAndWantAck(change("1", "a", 1, "sold"))
		first.stop()

		d.handler = "report"
		refused := r.deploy(d)
		r.exec(statementInRefusal.FindString(refused.deliverAndWantWait(change("1", "a", 1, "sold"))))
		r.deploy(d).deliverAndWantAck(change("1", "a", 1, "sold"))
		r.wantEffects("1", "1")
	})
}
