//go:build unix

package payments_test

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

func TestRollingDeployAndRollbackKeepRunningAndUnknownCalls(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	t.Run(string(baseline.CommitA427951), func(t *testing.T) {
		released, current := serviceOn(t, baseline.CommitA427951), currentService(t)
		wantEachEffectOnceOnBothBrokers(t, func(*testing.T) string { return released }, func(s *shop) {
			// This release poisons a charge after six lost responses, whereas later code lets it wait.
			charges := s.sendUnknownCharges()
			s.awaitDone(charges)
			s.requeueUnknownEmails(s.rollTo(current))
			s.requeueCharges(charges)
			s.repairExpected()

			charges = s.sendUnknownCharges()
			s.requeueUnknownEmails(s.rollTo(released))
			s.requeueCharges(charges)
			s.repairExpected()
		})
	})
	t.Run(string(baseline.Commit77c5640), func(t *testing.T) {
		released, current := serviceOn(t, baseline.Commit77c5640), currentService(t)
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
	})
}

// serviceOn builds today's example on a released library.
func serviceOn(t *testing.T, release baseline.Release) (binary string) {
	checkout := release.Checkout(t)
	require.NoError(t, os.RemoveAll(filepath.Join(checkout, example)))
	require.NoError(t, os.CopyFS(filepath.Join(checkout, example), os.DirFS(filepath.Join(root, example))))
	for _, file := range []string{"examples/go.mod", "examples/go.sum"} { // They add stripe-go.
		text := manual.Read(t, filepath.Join(root, file))
		require.NoError(t, os.WriteFile(filepath.Join(checkout, file), []byte(text), 0o600))
	}
	return buildService(t, checkout)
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

// requeueCharges settles nothing, so the instances must repeat each call with the key that their predecessors used.
func (s *shop) requeueCharges(orders []string) {
	s.stripe.plan(orders)
	letters := s.deadLetters()
	for _, event := range eventIDs(placed, orders) {
		require.Contains(s, letters, event)
		s.confirm(s.command("requeue"), letters[event][0])
	}
	s.expectNoRepair(orders)
}

func (s *shop) expectNoRepair(charges []string) {
	s.needsRepair = slices.DeleteFunc(s.needsRepair, func(event string) bool {
		return slices.Contains(eventIDs(placed, charges), event)
	})
}
