package changes_test

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/procedure"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

var stock = newHandler("stock-levels", "stock", writes[ProductSold]("stock"))

// sendWithoutKeys leaves processed events without keys, as Retention does. A new Kafka group would repeat them.
func (r *rig) sendWithoutKeys(effects ...string) {
	r.sendOnce(sold, "expired", effects...)
	r.stopOnceAllIsAcked()
	testdb.Exec(r, r.db, "DELETE FROM processed_messages WHERE message_key LIKE 'expired/%'")
	r.start(r.release)
}

func TestAddedHandlerStartsAtThePresent(t *testing.T) {
	onBothBrokers(t, minimalTables, func(r *rig) {
		mail := newHandler("mail", "stock-mail", writes[ProductSold]("mail"))
		r.start(releaseWith(stock))
		r.sendOnce(sold, "history", "stock")
		resent := r.sendOnce(sold, "resent", "stock")
		procedure.AddHandler.Follow(r.T,
			// Create its consumer group.
			func(string) {
				r.server.createGroup(mail.group)
				r.send(sold, "backlog", "stock", "mail")
			},
			// Deploy the handler.
			func(string) {
				r.roll(releaseWith(stock, mail), func() { r.send(sold, "overlap", "stock", "mail") })
				r.expectEffects(resent, "mail")
				r.publish(resent)
			},
		)
		r.resendAndWantEachEffectOnce()
	})
}

// rename leaves a backlog with duplicates and a late event for the new name.
func (r *rig) rename(from, to handler) {
	late := r.newBatch(placed, "late for "+to.name)
	r.send(placed, "before "+to.name, "status")
	r.send(sold, "before "+to.name, "invoice")
	r.awaitEffects()
	procedure.RenameHandler.Follow(r.T,
		// Stop all instances.
		func(string) {
			r.stop()
			r.publish(late)
			r.resend()
			r.send(sold, "backlog of "+to.name, "invoice")
		},
		// Move the handler's rows.
		func(string) {
			if r.tables == minimalTables {
				r.copyKeysAndVersions(from.name, to.name)
			} else {
				require.Equal(r, []int{0, 0}, r.heldRename(from.name, to.name))
			}
		},
		// Deploy the new name.
		func(string) { r.start(releaseWith(to)) },
	)
}

func renameAndRollBack(r *rig) {
	billing := newHandler("billing", "stock-billing", writes[ProductSold]("invoice"), writes[OrderPlaced]("status"))
	payments := newHandler("payments", billing.group, billing.functions...)
	r.start(releaseWith(billing).failingIn(billing))
	r.sendWithoutKeys("invoice")
	dead := r.poison(sold)
	var timers batch
	if r.tables == allTables {
		timers = r.schedule(sold)
	}

	r.rename(billing, payments)
	r.expectEffects(dead, "invoice")
	r.requeueAll()
	if r.tables == allTables {
		r.expectEffects(timers, "invoice")
		r.fireTimers()
	}
	r.rename(payments, billing)
	r.resendAndWantEachEffectOnce()
}

func TestRenamedHandlerContinuesAndRollsBack(t *testing.T) {
	onBrokerInTurn(t, 1, allTables, renameAndRollBack)
}

func TestRenamedHandlerContinuesAndRollsBackOnMinimalTables(t *testing.T) {
	onBrokerInTurn(t, 0, minimalTables, renameAndRollBack)
}

// The dead letters have been charged. Under the new name they would get other idempotency keys, and be charged again.
func TestSplitHandlerRepeatsNoWriteOrLedgerCall(t *testing.T) {
	onBrokerInTurn(t, 1, allTables, func(r *rig) {
		charges := r.charges()
		whole := newHandler(stock.name, stock.group, charges, writes[ProductSold]("stock"), writes[ProductSold]("invoice"))
		billing := newHandler("billing", "stock-billing", charges, writes[ProductSold]("invoice"))
		r.start(releaseWith(whole).failingIn(whole))
		dead := r.poison(sold, "charge")
		r.stopOnceAllIsAcked()
		require.Len(r, r.unfinishedCalls(whole.name), orders)
		require.Equal(r, []int{1, 1}, r.heldRename(whole.name, billing.name))

		r.start(releaseWith(whole))
		r.expectEffects(dead, "stock", "invoice")
		r.sent = append(r.sent, dead)
		r.split(billing, "stock", "invoice", "charge")
		r.resendAndWantEachEffectOnce()
	})
}

func TestSplitHandlerCanBeMergedAgain(t *testing.T) {
	onBrokerInTurn(t, 1, minimalTables, func(r *rig) {
		whole := newHandler(stock.name, stock.group, writes[ProductSold]("stock"), writes[ProductSold]("invoice"))
		r.start(releaseWith(whole))
		r.sendWithoutKeys("stock", "invoice")
		r.split(newHandler("billing", "stock-billing", writes[ProductSold]("invoice")), "stock", "invoice")
		r.merge(releaseWith(whole), func() bool {
			r.send(sold, "merged", "stock", "invoice")
			return true
		})
		r.resendAndWantEachEffectOnce()
	})
}

// The dead letters have the handler's former name. If they stayed until after the split, RabbitMQ would return them only to
// the old consumer group.
func TestSplitAfterARenameFindsTheDeadLettersOfTheFormerName(t *testing.T) {
	onBrokerInTurn(t, 0, minimalTables, func(r *rig) {
		former := newHandler("warehouse", stock.group, writes[ProductSold]("stock"), writes[ProductSold]("invoice"))
		r.start(releaseWith(former).failingIn(former))
		dead := r.poison(sold)
		r.stopOnceAllIsAcked()
		r.copyKeysAndVersions(former.name, stock.name)
		r.start(releaseWith(newHandler(stock.name, stock.group, former.functions...)))

		r.expectEffects(dead, "stock", "invoice")
		r.split(newHandler("billing", "stock-billing", writes[ProductSold]("invoice")), "stock", "invoice")
		r.resendAndWantEachEffectOnce()
	})
}

// split moves a part out of the handler stock. Each sale has the given effects, before and afterwards.
func (r *rig) split(part handler, effects ...string) {
	r.send(sold, "history", effects...)
	procedure.SplitHandler.Follow(r.T,
		// Create the new handler's consumer group.
		func(string) {
			r.server.createGroup(part.group)
			r.send(sold, "in both groups", effects...)
		},
		// Catch up, and stop all instances.
		func(string) {
			r.catchUp()
			if r.tables == minimalTables { // With a ledger, a stop between call and commit means starting again.
				r.sendOnce(sold, "in flight", effects...)
			}
			r.stop()
			r.resend()
			r.send(sold, "backlog", effects...)
		},
		// Copy the keys and versions.
		func(string) { r.copyKeysAndVersions(stock.name, part.name) },
		// Deploy both handlers.
		func(string) { r.start(releaseWith(stock, part)) },
	)
}

// merge replaces the running handlers by the one of next. Resume sends the traffic, and reports whether the merge stays.
func (r *rig) merge(next release, resume func() (isFinal bool)) {
	old, merged, isFinal := r.release.handlers, next.handlers[0], false
	procedure.MergeHandlers.Follow(r.T,
		// Drain the topic.
		func(string) { r.drain(r.catchUp) },
		// Copy each handler's keys and versions.
		func(string) {
			for _, h := range old {
				r.copyKeysAndVersions(h.name, merged.name)
			}
		},
		// Deploy the event group.
		func(string) {
			r.start(next)
			isFinal = resume()
		},
		// Remove the other consumer groups, and delete the keys and versions.
		func(string) {
			for _, h := range old {
				if isFinal && h.group != merged.group {
					r.server.deleteGroup(r.topic, h.group)
				}
				if isFinal && h.name != merged.name {
					r.runSQL(strings.ReplaceAll(changingSection(r.T, "Removing a handler"), "stock-status", h.name))
				}
			}
		},
	)
}

func TestMergedHandlersKeepKeysAndVersionsAndRollBack(t *testing.T) {
	onBothBrokers(t, minimalTables, func(r *rig) {
		// The handler with the highest versions is copied first, so that a later copy could lower them.
		apart := releaseWith(
			newHandler("shipping", "stock-shipping", writes[OrderShipped]("status")).skipping(),
			newHandler("placing", "stock-placing", writes[OrderPlaced]("status")).skipping(),
			stock.skipping(),
		)
		merged := newHandler("lifecycle", "stock-placing",
			writes[OrderPlaced]("status"), writes[OrderShipped]("status"), writes[ProductSold]("stock"))
		r.start(apart.failingIn(stock))
		r.sendWithoutKeys("stock")
		dead := r.poison(sold)
		r.stop()
		r.send(placed, "backlog", "status")
		late := r.newBatch(placed, "late for the merge")
		r.send(shipped, "backlog", "status")
		r.send(sold, "backlog", "stock")
		r.expectEffects(dead, "stock")
		r.start(apart)

		r.merge(releaseWith(merged).failingIn(merged), func() bool {
			r.publish(late)
			r.resend()
			late = r.newBatch(placed, "late for the rollback")
			r.send(shipped, "merged", "status")
			r.send(sold, "merged", "stock")
			r.awaitEffects()
			return false
		})
		ofReusedGroup, ofIdleGroup := r.poison(placed), r.poison(shipped)

		procedure.RollBackMerge.Follow(r.T,
			// Stop all instances.
			func(string) {
				r.sendOnce(sold, "in flight", "stock")
				r.stop()
				r.publish(late)
				r.resend()
				r.send(shipped, "backlog of the rollback", "status")
			},
			// Copy the keys and versions back.
			func(string) {
				for _, h := range apart.handlers {
					r.copyKeysAndVersions(merged.name, h.name)
				}
			},
			// Deploy the old release.
			func(text string) {
				r.expectEffects(ofReusedGroup, "status")
				r.expectEffects(ofIdleGroup, "status")
				r.start(apart)
				r.runPoisoned(text)
			},
		)
		r.resendAndWantEachEffectOnce()
	})
}

// The consumer groups have no backlog, but the merged handler would never retry what the old ones hold.
func TestMergeUnderThePluginStrandsNoHeldMessage(t *testing.T) {
	onBrokerInTurn(t, 0, allTables, func(r *rig) {
		billing := newHandler("billing", "stock-billing", writes[ProductSold]("invoice"))
		apart := releaseWith(stock, billing).underThePlugin()
		r.start(apart.failingIn(billing))
		held := r.poison(sold, "stock")
		r.stopOnceAllIsAcked()
		r.start(apart)

		r.expectEffects(held, "invoice")
		r.sent = append(r.sent, held)
		merged := newHandler("sales", stock.group, slices.Concat(stock.functions, billing.functions)...)
		r.merge(releaseWith(merged).underThePlugin(), func() bool {
			r.send(sold, "merged", "stock", "invoice")
			return true
		})
		r.resendAndWantEachEffectOnce()
	})
}

func TestRemovedHandlerLeavesNoHeldMessage(t *testing.T) {
	needLongForm(t)
	t.Parallel()
	r := newRig(t, services.Kafka, testdb.PGX, allTables)
	status := newHandler("stock-status", "stock", writes[OrderPlaced]("status"))
	r.start(releaseWith(status).underThePlugin().failingIn(status))
	r.poison(placed)
	r.stopOnceAllIsAcked()
	r.runHeld(changingSection(t, "Removing a handler"), "skip")
	require.Empty(t, r.deadLetters())
}

// The removed handler's consumer group is Config.Group, whose poison queue must go on working.
func TestRemovedHandlerLeavesNothingBehind(t *testing.T) {
	onBothBrokers(t, minimalTables, func(r *rig) {
		status := newHandler("stock-status", "stock", writes[OrderPlaced]("status")).skipping()
		billing := newHandler("billing", "stock-billing", writes[ProductSold]("invoice")).skipping()
		r.start(releaseWith(status, billing).failingIn(status))
		r.send(placed, "backlog", "status")
		r.send(sold, "backlog", "invoice")
		var dead batch
		procedure.RemoveHandler.Follow(r.T,
			// Catch up.
			func(string) {
				r.catchUp()
				r.poison(placed)
			},
			// Deploy without the handler.
			func(string) {
				r.roll(releaseWith(billing).failingIn(billing), func() { r.send(sold, "overlap", "invoice") })
				dead = r.poison(sold)
			},
			// Discard its dead letters.
			func(text string) { r.runPoisoned(text) },
			// Delete its consumer group.
			func(string) { r.server.deleteGroup(r.topic, status.group) },
			// Delete its rows.
			r.runSQL,
		)
		r.stop()
		r.start(releaseWith(billing))
		r.expectEffects(dead, "invoice")
		r.requeueAll()
		r.resendAndWantEachEffectOnce()
		const names = "SELECT consumer_name FROM processed_messages UNION SELECT consumer_name FROM entity_versions"
		require.Equal(r, []string{billing.name}, column(r.T, r.db, names))
	})
}

func TestProducerOutlivesTheLastRabbitMQGroupOfItsTopic(t *testing.T) {
	t.Parallel()
	r := newRig(t, services.AMQP, testdb.PGX, minimalTables)
	r.start(releaseWith(stock))
	r.stop()
	publisher, subscriber := r.connect(releaseWith(), withAliases{}) // Config.Topics has the topic without groups.
	defer func() { require.NoError(t, errors.Join(publisher.Close(), subscriber.Close())) }()
	r.producer = publisher
	r.send(sold, "before the deletion")
	r.server.deleteGroup(r.topic, stock.group)
	if err := publisher.Publish(r.topic, r.messages(r.sent[0])...); err != nil {
		// RabbitMQ deletes the topic's exchange with its last group, and closes a channel that publishes to it.
		// The publisher can meet the closed channel before it has got the reason.
		require.Regexp(t, "no exchange|channel/connection is not open", err.Error())
	}
	r.send(sold, "unread")
	require.Empty(t, r.server.stranded())
}
