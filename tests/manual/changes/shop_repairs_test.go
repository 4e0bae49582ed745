package changes_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/procedure"
)

// These tests follow the procedures that requeue or replay events in a [shop].

func staleEvents(t *testing.T, heading string) string {
	return procedure.Section(t, "operations/stale-events.md", heading)
}

// meetReplaysConditions keeps the discarded events from running in the given services.
func (s *shop) meetReplaysConditions(receivers ...service) {
	for _, v := range receivers {
		s.block(v, discarded)
	}
}

// replay puts all events since the replay's start ahead of the backlog of stock, which must have stopped.
func (s *shop) replay() {
	if k, isKafka := s.server.(kafka); isKafka {
		k.rewind(s.replayStart)
		return
	}
	s.meetReplaysConditions(s.billing)
	s.discardBacklog()
	s.resendSince(s.replayStart)
}

// sendCurrentState sends the state as a new type, as "Sending the current state" advises.
func (s *shop) sendCurrentState() {
	require.Contains(s, lostMessagesSection(s.T, "Sending the current state"), "#adding-a-type")
	s.publishTo(s.topic, s.newEvents(snapshot, "current"))
}

func TestShopRequeuesAfterAnOutageOfBothGroups(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, allClients, func(s *shop) {
		s.poisonIn("outage", s.stock, s.billing)
		s.repair(s.stock, "requeue --entity 1")
		s.repair(s.stock, "requeue --error bug")
		s.repair(s.billing, "requeue --all")
	})
}

// One release poisons certain events, as onlyTypes and quarantine do, and the next can process them.
func TestShopRequeuesAnAddedTypeAndQuarantinedEvents(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, bothBrokers, func(s *shop) {
		s.stock.ownChecks = []message.HandlerMiddleware{func(message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				return nil, middleware.Permanent(errors.New(decode(msg).Label))
			}
		}}
		s.deploy()
		s.awaitPoisoned(s.stock, slices.Concat(s.publishSalesAndStates("quarantined"), s.publishSalesAndStates("added")))

		s.stock.ownChecks = nil
		s.deploy()
		s.repair(s.stock, "requeue --field label=added")
		s.repair(s.stock, "requeue --error quarantined")
		s.settle()
		s.wantOnce("invoice", s.applied(invoices), func(e shopEvent) bool {
			return e.Type == sold && e.Label != dead && e.Label != discarded
		})
	})
}

// remedy requeues stock's dead letters of a sale with a flag that makes it look new. If the text forbids --all-groups and
// the command needs it, the operator makes the sale's effects by hand.
func (s *shop) remedy(text string, sale shopEvent, selection, flag string) {
	requeue := "requeue " + selection + " " + flag
	if !s.stock.clients.areKafkas() || !strings.Contains(text, "`--all-groups`") {
		s.repair(s.stock, requeue)
		return
	}
	output, err := s.tryRepair(s.stock, requeue)
	require.Error(s, err)
	require.Contains(s, output, s.prefix+"billing", "the refusal names the other group")
	testdb.Exec(s, s.db, invoices.insertion(sale))
	testdb.Exec(s, s.billingDB, mails.insertion(sale))
	s.charged.Store("by hand: "+sale.EventID, sale.EventID)
	s.repair(s.stock, "discard "+selection)
}

func TestShopRepairsAnEventOlderThanTheRetention(t *testing.T) {
	followAndVerifyInShops(t, allClients, func(s *shop) {
		s.stock.storeOptions = []deduplicator.Option{deduplicator.Retention(time.Hour)}
		s.deploy()
		sales := s.newEvents(sold, expired)
		for _, sale := range sales {
			require.NoError(s, s.producer.Publish(s.prefix+s.topic, sale.message(time.Now().Add(-2*time.Hour))))
		}
		s.awaitPoisoned(s.stock, sales)
		s.settle()
		s.expireKeysOfBilling()

		text := procedure.Section(s.T, "reference/poisoned.md", "Events older than the retention")
		flag := firstSubmatch(s.T, text, "`(--set .*?=)") + time.Now().Format(time.RFC3339)
		for _, sale := range sales {
			s.remedy(text, sale, "--field event_id="+sale.EventID, flag)
		}
	})
}

// Sales reuse the ids of expired ones. Stock poisons them, and billing, which no longer has those keys, applies them.
func TestShopRepairsAnEventWithAReusedID(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, bothBrokers, func(s *shop) {
		earlier := s.events[:len(shopOrders)]
		sales := s.sellWithIDsOf(earlier, expired) // With this label, they get no duplicates, which would have other ids.
		s.awaitPoisoned(s.stock, earlier)

		text := procedure.Section(s.T, "operations/poison-queue.md", "Remedies")
		for i, sale := range sales {
			s.remedy(text, sale, "--field event_id="+earlier[i].EventID, "--set event_id="+sale.EventID)
		}
	})
}

func TestShopRepairsAnIDThatEveryGroupHasRejected(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, []clients{openKafka}, func(s *shop) {
		earlier := s.publishNext(sold, "earlier")
		sales := s.sellWithIDsOf(earlier, "rejected")
		for _, v := range []service{s.stock, s.billing} {
			s.awaitPoisoned(v, earlier)
			for i, sale := range sales {
				s.repair(v, "requeue --field event_id="+earlier[i].EventID+" --set event_id="+sale.EventID)
			}
		}
	})
}

// sellWithIDsOf publishes new sales whose metadata has the ids of earlier events.
func (s *shop) sellWithIDsOf(earlier []shopEvent, label string) []shopEvent {
	sales := s.newEvents(sold, label)
	for i, sale := range sales {
		msg := sale.message(time.Now())
		msg.Metadata.Set("event_id", earlier[i].EventID)
		require.NoError(s, s.producer.Publish(s.prefix+s.topic, msg))
	}
	return sales
}

// resetVersions lets the producer count from 1 again. It returns a time between stock's old and new keys.
func (s *shop) resetVersions() time.Time {
	testdb.Exec(s, s.db, "UPDATE processed_messages SET processed_at = processed_at - INTERVAL '10' MINUTE")
	between, states := time.Now().Add(-time.Minute), s.applied(savesState)
	s.version = 0
	s.publishSalesAndStates("reset")
	s.settle()
	require.Equal(s, states, s.applied(savesState), "the new states are dropped")
	return between
}

// deleteKeysSince follows step 3 of "After a version reset", with the condition that stands before step 1.
func (s *shop) deleteKeysSince(since time.Time) {
	before, steps, _ := strings.Cut(staleEvents(s.T, "After a version reset"), "\n1. ")
	statement := strings.Replace(s.statementForDialect(steps), "2026-09-01 11:00:00", since.UTC().Format(time.DateTime), 1)
	keys := "'" + strings.Join(idsOf(s.eventsWhere(savesState.appliesTo)), "', '") + "'"
	statement += " " + strings.Replace(firstSubmatch(s.T, before, "`(AND .*?)`"), "…", keys, 1)
	testdb.Exec(s, s.db, statement)
}

func TestShopRecoversFromAVersionReset(t *testing.T) {
	followAndVerifyInShops(t, allClients, func(s *shop) {
		resetAt := s.resetVersions()
		s.stop()
		s.stock.version = func(msg *message.Message) (int64, error) {
			e := decode(msg)
			if e.Label == "reset" {
				e.Version += 1_000_000_000
			}
			return int64(e.Version), nil
		}
		s.deleteKeysSince(resetAt.Add(-time.Hour))
		s.meetReplaysConditions(s.stock)
		s.replay()
		s.deploy()
	})
}

func TestShopRecoversFromAVersionResetIfEventsLookAlike(t *testing.T) {
	followAndVerifyInShops(t, bothBrokers, func(s *shop) {
		text := staleEvents(s.T, "If old and new events look alike")
		resetAt := s.resetVersions()
		s.stop()
		runScript(s.T, s.db, sqlBlock(s.T, text))
		s.deleteKeysSince(resetAt)
		s.block(s.stock, dead+"/"+placed)
		s.block(s.stock, discarded)
		s.replay()
		s.deploy()
	})
}

func TestShopRecoversFromAVersionResetByRaisedVersions(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, bothBrokers, func(s *shop) {
		s.resetVersions()
		s.version += 1000
		s.sendCurrentState()
	})
}

func TestShopRunsABackfill(t *testing.T) {
	followAndVerifyInShops(t, bothBrokers, func(s *shop) {
		text := staleEvents(s.T, "A backfill")
		s.catchUp()
		s.version = testdb.Count(s, s.db, "SELECT MAX(version) FROM entity_versions")
		runScript(s.T, s.db, sqlBlock(s.T, text))
		s.sendCurrentState()
	})
}

func TestShopRestoresItsProducer(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, bothBrokers, func(s *shop) {
		const versionInBackup = 2
		s.version = versionInBackup + 1_000_000
		s.sendCurrentState()
	})
}

// lose makes stock miss an event of each given type and order, and then process a newer sale.
func (s *shop) lose(types ...string) (lost []shopEvent) {
	s.stop()
	for _, typeName := range types {
		lost = append(lost, s.publishNext(typeName, "lost")...)
	}
	s.discardBacklog()
	s.deploy()
	s.settle()
	require.NotContains(s, slices.Concat(s.applied(invoices), s.applied(savesState)), lost[0].EventID)
	return lost
}

func TestShopRepairsALossByResendingAllEvents(t *testing.T) {
	followAndVerifyInShops(t, allClients, func(s *shop) {
		s.lose(sold, placed)
		s.meetReplaysConditions(s.stock, s.billing)
		s.resendSince(s.replayStart)
	})
}

// This repair is for a handler without stale rejection, whose lost events all have the whole state.
func TestShopRepairsALossByResendingTheNewestEvents(t *testing.T) {
	needLongForm(t)
	onClients(t, bothBrokers, func(t *testing.T, c clients, driver testdb.Driver) {
		s := newShop(t, c, testdb.Create(t, driver))
		s.open()
		s.catchUp()
		s.stock.version = nil
		lost := s.lose(placed, placed)
		s.meetReplaysConditions(s.stock, s.billing)
		s.publishTo(s.topic, lost[len(shopOrders):])
		s.checkEffects()
	})
}

func TestShopRepairsALossWithoutAResend(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, bothBrokers, func(s *shop) {
		s.lose(placed)
		s.sendCurrentState()
	})
}

// The other deployment has its own database. It has made the calls and outputs of the events that it has taken.
func TestShopRepairsWhatAnotherDeploymentHasRead(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, bothBrokers, func(s *shop) {
		production := s.stock.database
		s.stop()
		s.useDatabase(testdb.Create(s, production.Driver))
		testdb.Exec(s, s.db, createOrders)
		s.deploy()
		s.publishSalesAndStates("taken")
		s.settle()
		s.stop()

		s.useDatabase(production)
		s.meetReplaysConditions(s.stock)
		s.replay()
		s.deploy()
	})
}

func (s *shop) useDatabase(database *testdb.Database) {
	s.stock.database, s.db = database, database.Open(s)
}

// inRestoredShops takes a backup, requeues the dead letters and trades. It then loads the backup, and calls replay.
func inRestoredShops(t *testing.T, on []clients, replay func(s *shop, backupAt time.Time)) {
	needLongForm(t)
	onClients(t, on, func(t *testing.T, c clients, driver testdb.Driver) {
		shell := newBackupShell(t, driver)
		s := newShop(t, c, shell.shop)
		s.open()
		backupAt := time.Now()
		require.NoError(t, <-shell.start(failoverSection(t, "Taking a backup")))
		s.publishSalesAndStates("lost")
		s.catchUp()

		s.stop()
		s.publishSalesAndStates("backlog")
		require.NoError(t, <-shell.start(procedure.RestoreBackup.Steps(t)[1]))
		s.useDatabase(shell.restored)
		s.meetReplaysConditions(s.stock)
		replay(s, backupAt)
		s.deploy()
		s.verify()
	})
}

func TestShopRestoresABackup(t *testing.T) {
	inRestoredShops(t, allClients, func(s *shop, _ time.Time) { s.replay() })
}

// Unlike a rewind, a resend lacks the older dead letters that were requeued after the backup.
func TestShopRestoresABackupOnKafkaByAResend(t *testing.T) {
	inRestoredShops(t, []clients{openKafka}, func(s *shop, backupAt time.Time) {
		s.discardBacklog()
		if !strings.Contains(procedure.RestoreBackup.Steps(s.T)[2], "On RabbitMQ") {
			s.publishTo(s.topic, s.eventsWhere(func(e shopEvent) bool { return e.Label == dead }))
		}
		s.resendSince(backupAt)
	})
}

func (s *shop) rebuildTable(replay func()) {
	procedure.RebuildTable.Follow(s.T,
		// Catch up, and stop all instances.
		func(string) {
			s.catchUp()
			s.stop()
		},
		// Delete the handler's rows, keys and versions.
		func(text string) {
			runScript(s.T, s.db, sqlBlock(s.T, text))
			s.block(s.stock, discarded)
		},
		// Replay all events.
		func(string) { replay() },
		// Start the instances.
		func(string) { s.deploy() },
	)
}

func TestShopRebuildsATableInANewKafkaGroup(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, []clients{openKafka, unchangedKafka}, func(s *shop) {
		s.rebuildTable(func() { s.stock.routes[0].group = "stock-rebuilt" })
	})
}

// The page excludes this procedure beside a Retention. Its alternative is a second version.
func TestShopRebuildsATableByAResend(t *testing.T) {
	needLongForm(t)
	withoutRetention := func(s *shop) { s.billing.storeOptions = nil }
	followAndVerifyInShops(t, []clients{openRabbitMQ}, func(s *shop) {
		s.rebuildTable(func() {
			s.meetReplaysConditions(s.billing)
			s.publishTo(s.topic, s.events)
		})
	}, withoutRetention)
}

// On RabbitMQ, the producer republishes the history to a separate topic.
func TestShopBuildsASecondVersionOfAReadModel(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, bothBrokers, func(s *shop) {
		first := route{handler: "counts_v1", group: "counts_v1", topic: "orders", effects: []effect{"count_v1"}}
		second := route{handler: "counts_v2", group: "counts_v2", topic: "orders", effects: []effect{counts}}
		s.declare(first)
		if !s.stock.clients.areKafkas() {
			second.topic = "sales"
			s.declare(second)
			s.publishTo(second.topic, s.events)
			s.producer = alsoTo{s.producer, s.producer, second.topic}
		}
		s.stock.storeOptions = []deduplicator.Option{
			deduplicator.Retention(time.Hour), deduplicator.ReadHistory(second.handler, s.replayStart),
		}
		s.stock.routes = []route{stockRoute, first, second}
		s.deploy()
		s.removeHandler(first)
		s.catchUp()
		s.wantOnce("count", s.applied(counts), counts.appliesTo)
	})
}

func TestShopSeparatesServicesThatShareAHandlersName(t *testing.T) {
	needLongForm(t)
	followAndVerifyInShops(t, bothBrokers, func(s *shop) {
		// The other service has processed these events first.
		s.stop()
		for _, id := range idsOf(s.publishSalesAndStates("dropped")) {
			testdb.Exec(s, s.db, "INSERT INTO processed_messages (consumer_name, message_key, processed_at) "+
				"VALUES ('stock-status', '"+id+"', now())")
		}
		s.deploy()

		text := procedure.Section(s.T, "operations/incidents.md", "Two services share a handler's name")
		s.finishLedgerCalls()
		s.stock.routes[0].handler = "stock-orders"
		runScript(s.T, s.db, strings.NewReplacer("billing", "stock", "invoices", "orders").Replace(sqlBlock(s.T, text)))
		s.copyOwnVersions()
		s.deploy()
		s.meetReplaysConditions(s.stock, s.billing)
		s.resendSince(s.replayStart)
	})
}
