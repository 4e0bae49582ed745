package changes_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/procedure"
)

// These tests follow Changing a live service and Resharding in a [shop].

// catchUp follows "Catching up" for stock.
func (s *shop) catchUp() {
	s.repair(s.stock, "requeue --all")
	s.settle()
}

// finishLedgerCalls follows "Unfinished ledger calls", and leaves stock stopped.
func (s *shop) finishLedgerCalls() {
	s.catchUp()
	s.stop()
	require.Len(s, s.unfinishedCalls(stockRoute.handler), len(shopOrders), "the calls of the discarded sales")
	s.block(s.stock, discarded)
}

func TestShopRenamesAHandler(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, bothBrokers, func(s *shop) {
		s.finishLedgerCalls()
		s.publishSalesAndStates("backlog")
		require.Equal(s, []int{0, 0}, s.heldRename(stockRoute.handler, "stock-orders"), "exit codes")
		s.stock.routes[0].handler = "stock-orders"
		s.deploy()
	})
}

func TestShopSplitsAHandlerMergesItAndRollsBack(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, allClients, func(s *shop) {
		states, merged := stockRoute, stockRoute
		states.effects, merged.handler = []effect{savesState, counts}, "stock-orders"
		sales := route{handler: "stock-sales", group: "stock-sales", topic: "orders", effects: []effect{invoices}}
		replace := func(from, to []route) {
			s.stop()
			for _, old := range from {
				for _, next := range to {
					s.copyKeysAndVersions(old.handler, next.handler)
				}
			}
			s.stock.routes = to
			s.publishSalesAndStates("backlog")
			s.deploy()
			s.checkEffects()
		}
		apart := []route{states, sales}

		s.createGroup(sales)
		s.publishSalesAndStates("in-both-groups")
		s.finishLedgerCalls()
		replace([]route{stockRoute}, apart)
		replace(apart, []route{merged})
		replace([]route{merged}, apart)
	})
}

func TestShopAddsAndRemovesAHandler(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, allClients, func(s *shop) {
		added := route{handler: "stock-counts", group: "stock-counts", topic: "orders", effects: []effect{counts}}
		s.createGroup(added)
		created := time.Now()
		s.publishSalesAndStates("backlog")
		s.stock.routes = []route{stockRoute, added}
		s.deploy()
		s.settle()
		s.wantOnce("count", s.applied(counts), func(e shopEvent) bool { return e.Type == sold && e.At.After(created) })

		s.removeHandler(added)
	})
}

func (s *shop) removeHandler(r route) {
	named := strings.NewReplacer("stock-status", r.handler).Replace
	procedure.RemoveHandler.Follow(s.T,
		// Catch up. The handler then fails once more.
		func(string) {
			s.settle()
			s.failing.Store(r.handler, true)
			s.awaitPoisoned(s.stock, s.publishNext(sold, "last"))
		},
		// Deploy without the handler.
		func(string) {
			s.stock.routes = slices.DeleteFunc(s.stock.routes, func(each route) bool { return each.handler == r.handler })
			s.deploy()
		},
		// Discard its dead letters. Those of the other handler must stay.
		func(text string) { s.repair(s.stock, named(firstSubmatch(s.T, text, "`poisoned (discard .*?)`"))) },
		// Delete its consumer group.
		func(string) { s.deleteGroup(r) },
		// Delete its rows.
		func(text string) { s.runSQL(named(text)) },
	)
}

// moveConsumers deploys both services with a change to the handlers that read the orders.
func (s *shop) moveConsumers(change func(*route)) {
	for _, r := range []*route{&s.stock.routes[0], &s.billing.routes[0]} {
		change(r)
		s.declare(*r)
	}
	s.deploy()
	s.deployBilling()
}

func (s *shop) redirectToSales() {
	s.repair(s.stock, s.withOwnTopics(firstSubmatch(s.T, changingSection(s.T, "Redirecting dead letters"), "\npoisoned (.*)")))
}

func (s *shop) redirectionToGroup(to route) (command string) {
	command = firstSubmatch(s.T, changingSection(s.T, "Redirecting dead letters"), "`poisoned (.*--to-group.*)`")
	return strings.NewReplacer("billing", to.handler, "stock-payments", to.group).Replace(command)
}

func TestShopChangesItsTopic(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, allClients, func(s *shop) {
		procedure.ChangeTopic.Follow(s.T,
			// Drain the old topic.
			func(string) {
				s.stop()
				s.stopBilling()
			},
			// Redirect the stored messages.
			s.runSQL,
			// Deploy with the new topic.
			func(string) {
				s.topic = "sales"
				s.moveConsumers(func(r *route) { r.topic = s.topic })
				s.publishSalesAndStates("moved")
			},
			// Redirect the dead letters.
			func(string) { s.redirectToSales() },
			// Delete the old topic.
			func(string) { s.deleteOrders() },
		)
	})
}

func (s *shop) deleteOrders() {
	if k, isKafka := s.server.(kafka); isKafka {
		require.NoError(s, k.admin.DeleteTopic(s.prefix+"orders"))
		return
	}
	s.deleteGroup(stockRoute)
	s.deleteGroup(route{topic: "orders", group: "billing"})
}

// reshard moves the consumers while stock's old shards have a backlog, which the steps allow. It redirects the dead
// letters afterwards.
func (s *shop) reshard(move, redirect func()) {
	s.publishSalesAndStates("in-both")
	s.settle()
	s.stop()
	s.publishSalesAndStates("backlog")
	move()
	redirect()
}

// alsoTo publishes each message to a further topic, through a second client.
type alsoTo struct {
	message.Publisher
	second message.Publisher
	topic  string
}

func (p alsoTo) Publish(topic string, messages ...*message.Message) error {
	return errors.Join(p.Publisher.Publish(topic, messages...), p.second.Publish(p.topic, messages...))
}

func TestShopReshardsByANewTopic(t *testing.T) {
	followAndVerifyInShops(t, []clients{openKafka}, func(s *shop) {
		s.declare(route{group: "stock", topic: "sales", secondClient: true})
		second := s.publisherOf(s.connectByURL("stock", moreShards))
		s.producer = alsoTo{s.producer, second, s.prefix + "sales"}
		s.reshard(func() { s.moveConsumers(func(r *route) { r.topic, r.secondClient = "sales", true }) }, s.redirectToSales)
		s.producer, s.topic = second, "sales"
		s.deleteOrders()
	})
}

func TestShopReshardsByANewGroup(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, []clients{openRabbitMQ}, func(s *shop) {
		moved := &s.stock.routes[0]
		moved.group, moved.secondClient = "stock-payments", true
		s.declare(*moved)
		s.reshard(s.deploy, func() { s.repair(s.stock, s.redirectionToGroup(*moved)) })
		s.deleteGroup(stockRoute)
	})
}

func TestShopReshardsWithAPause(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, []clients{openKafka}, func(s *shop) {
		s.stop()
		s.stopBilling()
		k, topic := s.server.(kafka), s.prefix+"orders"
		require.NoError(s, k.admin.CreatePartitions(topic, moreShards, nil, false))
		s.awaitNone("topics without their new partitions", func() []string {
			if testdb.Must(k.admin.ListTopics())(s)[topic].NumPartitions < moreShards {
				return []string{topic}
			}
			return nil
		})
		s.moveConsumers(func(r *route) { r.secondClient = true })
		s.producer = s.publisherOf(s.connectByURL("stock", moreShards))
		s.publishSalesAndStates("resharded")
		s.settle()
		// Some entities now have another partition than the one in which they have failed, so poisoned asks for this flag.
		s.repair(s.stock, "requeue --all --partitioner murmur2")
	})
}
