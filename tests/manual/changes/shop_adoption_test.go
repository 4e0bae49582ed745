package changes_test

import (
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/procedure"
)

// These tests follow Adopting and the plugin's set-up in a [shop].

func adopting(t *testing.T, heading string) string {
	return procedure.Section(t, "start/adopting.md", heading)
}

// copyOwnVersions follows step 2 of "Existing versions and sequence numbers".
func (s *shop) copyOwnVersions() {
	const states = "FROM (SELECT id, MAX(revision) AS revision FROM orders WHERE effect = 'state' GROUP BY id) states"
	insert := s.statementForDialect(adopting(s.T, "Existing versions and sequence numbers"))
	insert = regexp.MustCompile("FROM orders WHERE .*").ReplaceAllString(insert, states)
	testdb.Exec(s, s.db, strings.Replace(insert, "stock", s.stock.routes[0].handler, 1))
}

func useOwnVersions(s *shop) {
	s.stock.version, s.stock.ownChecks = nil, []message.HandlerMiddleware{compareOwnVersions}
}

func TestShopAdoptsItsExistingVersions(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, bothBrokers, func(s *shop) {
		s.stop()
		s.copyOwnVersions()
		s.stock.version, s.stock.ownChecks = ordering.VersionFromJSON("Version"), nil
		s.deploy()
	}, useOwnVersions)
}

// useOwnInbox gives stock its own tables of keys and versions. Its outbox and ledger are in a store that no later release
// reads.
func useOwnInbox(s *shop) {
	runScript(s.T, s.db, `DROP TABLE processed_messages;
		CREATE TABLE processed_messages (consumer_name text, message_key text, PRIMARY KEY (consumer_name, message_key))`)
	insert := firstSubmatch(s.T, adopting(s.T, "1. Deploy with both tables"), `"(INSERT .*)"`)
	recordKey := func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			ctx := msg.Context()
			if err := ordering.RequireApplied(middleware.Tx(ctx).ExecContext(ctx, insert, decode(msg).EventID)); err != nil {
				return nil, err
			}
			return next(msg)
		}
	}
	s.stock.version, s.stock.ownChecks = nil, []message.HandlerMiddleware{recordKey, compareOwnVersions}
	s.stock.routes[0].handler, s.stock.storeOptions = "stock", []deduplicator.Option{deduplicator.Prefix("old_")}
}

// adoptInbox follows "Adopting an existing inbox table", and calls withBothTables after the first deploy.
func (s *shop) adoptInbox(withBothTables func()) {
	s.stock.storeOptions = []deduplicator.Option{deduplicator.Prefix("inbox_")}
	s.deploy()
	withBothTables()
	runScript(s.T, s.db, sqlBlock(s.T, adopting(s.T, "2. Copy the keys")))
	s.stock.ownChecks = []message.HandlerMiddleware{compareOwnVersions}
	s.deploy()
	testdb.Exec(s, s.db, "DROP TABLE processed_messages")
}

func TestShopAdoptsItsInboxTable(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, []clients{unchangedAMQP}, func(s *shop) {
		s.adoptInbox(func() { s.publishSalesAndStates("in-both-tables") })
	}, useOwnInbox)
}

// A new instance holds sales whose duplicates an old instance then processes.
func TestShopAdoptsItsInboxTableUnderThePlugin(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, []clients{openKafka}, func(s *shop) {
		const countHeld = "SELECT COUNT(*) FROM inbox_held_messages"
		old := s.stock
		s.stock.hasPlugin = true
		s.adoptInbox(func() {
			s.failing.Store("stock", true)
			held := s.publishNext(sold, "held")
			testdb.Await(s, s.db, len(held), countHeld)
			s.stop()
			s.failing.Clear()
			s.running = []func(){s.run(old)}
			s.publishTo(s.topic, held)
			s.settle()
			s.deploy()

			ids := column(s.T, s.db, sqlBlock(s.T, procedure.Section(s.T, "plugin/setup.md", "An existing inbox table")))
			store := teststore.Open(s, s.db, s.stock.storeOptions...)
			require.Zero(s, operate.Command(s.Context(), store, append([]string{"retry", "--yes", "--as", "ann"}, ids...)))
			testdb.Await(s, s.db, 0, countHeld)
		})
	}, useOwnInbox)
}

// The producer and billing stay on watermill-amqp.
func TestShopMovesToTheQueuesOfBrokerOpen(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, []clients{unchangedAMQP}, func(s *shop) {
		s.catchUp()
		s.stop()
		s.deleteGroup(stockRoute)
		s.deleteGroup(route{topic: poisonTopic, group: "stock"})
		s.stock.clients = openRabbitMQ
		s.declare(stockRoute)
		s.deploy()
		s.publishSalesAndStates("moved")
	})
}

// The dead letters stay in watermill-amqp's poison queue until after the move.
func TestShopMovesToTheQueuesOfBrokerOpenWithoutAPause(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, []clients{unchangedAMQP}, func(s *shop) {
		s.stock.clients = openRabbitMQ
		s.declare(stockRoute)
		s.publishSalesAndStates("in-both")
		s.deploy()
		s.repair(s.stock, s.redirectionToGroup(stockRoute)+" --queue "+route{topic: poisonTopic, group: "stock"}.queue())
	})
}

// Stock's consumer group has no offsets. Without the reset, it would run the discarded events.
func TestShopMovesToTheKafkaSubscriberOfBrokerOpen(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, []clients{unchangedKafka}, func(s *shop) {
		noted := time.Now()
		s.stop()
		s.deleteGroup(stockRoute)
		s.publishSalesAndStates("backlog")
		s.server.(kafka).resetOffsets("orders", "stock", noted.UnixMilli())
		moved := s.stock // The dead letters and the producer are still watermill-kafka's, and need its flags.
		moved.clients = openKafka
		s.run(moved)
	})
}

func TestShopMovesToThePluginAndBack(t *testing.T) {
	followAndVerifyInShops(t, bothBrokers, func(s *shop) {
		useOwnVersions(s)
		s.stock.hasPlugin = true
		s.deploy()
		s.publishSalesAndStates("plugin")
		s.catchUp()
		s.checkEffects()

		testdb.Await(s, s.db, 0, "SELECT COUNT(*) FROM output_messages")
		require.Empty(s, column(s.T, s.db, "SELECT message_key FROM held_messages"))
		s.stock.hasPlugin = false
		s.deploy()
	})
}
