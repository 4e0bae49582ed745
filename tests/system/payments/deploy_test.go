//go:build unix

package payments_test

import (
	"slices"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

func TestRollingDeployAndRollbackKeepRunningAndUnknownCalls(t *testing.T) {
	skipUnlessLong(t)
	released, current := buildService(t, baseline.Last.Checkout(t)), currentService(t)
	wantEachEffectOnceOnBothBrokers(t, func(*testing.T) string { return released }, func(s *shop) {
		for _, binary := range []string{current, released} {
			charges := s.sendUnknownCharges()
			s.expectNoRepair(charges)
			emails := s.rollTo(binary)
			s.stripe.plan(charges) // The new instances must continue each call with the key that their predecessors used.
			s.requeueUnknownEmails(emails)
			s.repairExpected()
		}
	})
}

// sendUnknownCharges sends orders that Stripe charges, but whose responses are all lost until their plan is cleared.
func (s *shop) sendUnknownCharges() (orders []string) {
	orders = s.sendWithFaults(3, slices.Repeat([]stripeFault{responseLost}, 10_000)...)
	s.needsRepair = append(s.needsRepair, eventIDs(placed, orders)...)
	s.await("the charges and their emails", func() bool {
		isUncharged := func(order string) bool { return len(s.stripe.chargesOf(order)) == 0 }
		return !slices.ContainsFunc(orders, isUncharged) && len(s.unfinished(orders)) == len(orders)
	})
	return orders
}

// rollTo replaces both instances during their calls, one by SIGTERM and one by a kill. It returns the orders whose
// emails the old instances had poisoned before.
func (s *shop) rollTo(binary string) (emails []string) {
	emails = s.sendUnknownEmails()
	s.awaitDone(emails)
	s.replaceGracefully(0, binary)
	s.replaceByKill(1, binary)
	return emails
}

// requeueUnknownEmails settles nothing. The new instances must not send what the old ones have left unknown, so these
// emails come back to the poison queue.
func (s *shop) requeueUnknownEmails(emails []string) {
	s.awaitDone(s.orders)
	letters := s.deadLetters()
	for _, event := range eventIDs(shipped, emails) {
		s.confirm(s.command("requeue"), letters[event][0])
	}
	s.awaitDone(emails)
}

func (s *shop) expectNoRepair(charges []string) {
	s.needsRepair = slices.DeleteFunc(s.needsRepair, func(event string) bool {
		return slices.Contains(eventIDs(placed, charges), event)
	})
}
