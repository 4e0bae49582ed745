package changes_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/procedure"
)

var withRefunds = releaseWith(newHandler(stock.name, stock.group, writes[ProductSold]("stock"), writes[OrderRefunded]("refund")))

// addRefunds expects that the running release has poisoned the batches dead.
func (r *rig) addRefunds(dead ...batch) {
	procedure.AddType.Follow(r.T,
		// Deploy every consumer.
		func(string) {
			r.send(sold, "backlog", "stock")
			r.roll(withRefunds, func() {
				dead = append(dead, r.sendOnce(refunded, "too early")) // Either release may get them.
				r.send(sold, "overlap", "stock")
			})
		},
		// Deploy the producer.
		func(string) { r.send(refunded, "new", "refund") },
		// Requeue the new type.
		func(text string) { r.runPoisoned(text) },
	)
	for _, b := range dead {
		r.expectEffects(b, "refund")
	}
}

func TestAddedTypeTakesEffectEvenIfItMeetsAnOldInstance(t *testing.T) {
	onBrokerInTurn(t, 1, minimalTables, func(r *rig) {
		r.start(releaseWith(stock))
		r.send(sold, "history", "stock")
		r.addRefunds(r.poison(refunded))
		r.resendAndWantEachEffectOnce()
	})
}

func TestRolledBackTypeWaitsInThePoisonQueue(t *testing.T) {
	onBothBrokers(t, allTables, func(r *rig) {
		r.start(withRefunds)
		r.send(refunded, "history", "refund")
		r.awaitEffects()
		dead := []batch{r.schedule(refunded)}
		procedure.RollBackType.Follow(r.T,
			// Roll back the producer, then the consumers.
			func(string) {
				r.stop()
				r.resend()
				dead = append(dead, r.sendOnce(refunded, "backlog"))
				r.send(sold, "behind the refunds", "stock")
				r.fireTimers()
				r.start(releaseWith(stock))
				r.awaitEffects()
			},
			// Keep those dead letters.
			func(string) {
				for _, b := range dead {
					r.awaitDeadLetters(b)
				}
				r.addRefunds(dead...)
			},
		)
		r.resendAndWantEachEffectOnce()
	})
}

func TestRenamedTypeTakesEffectOnceUnderEitherName(t *testing.T) {
	onBothBrokers(t, allTables, func(r *rig) {
		const newName = "ItemSold"
		prepared, renamed := releaseWith(stock), releaseWith(newHandler(stock.name, stock.group, writes[ItemSold]("stock")))
		prepared.aliases, renamed.aliases = map[string]string{newName: sold}, map[string]string{sold: newName}
		r.start(releaseWith(stock).failingIn(stock))
		r.send(sold, "history", "stock")
		dead, timers := r.poison(sold), r.schedule(sold)
		r.stopOnceAllIsAcked()
		r.send(sold, "backlog", "stock")
		r.start(r.release)
		procedure.RenameType.Follow(r.T,
			// Deploy the alias.
			func(string) { r.roll(prepared, nil) },
			// Reverse the alias.
			func(string) {
				r.send(newName, "producer first", "stock")
				r.awaitEffects()
				r.roll(renamed, func() {
					r.send(sold, "overlap", "stock")
					r.send(newName, "overlap", "stock")
				})
			},
			// Keep the alias.
			func(string) {
				r.expectEffects(dead, "stock")
				r.expectEffects(timers, "stock")
				r.fireTimers()
				r.requeueAll()
			},
		)
		for _, duplicate := range r.messages(r.sent[0]) {
			duplicate.Metadata.Set("name", newName)
			require.NoError(r, r.producer.Publish(r.prefix+r.topic, duplicate))
		}
		r.resendAndWantEachEffectOnce()
	})
}
