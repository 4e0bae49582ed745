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
	released, current := serviceOn(t, baseline.CommitA427951), currentService(t)
	onBothBrokers(t, func(*testing.T) string { return released }, func(s *shop) {
		// The release poisons a charge after six lost responses, whereas today's code lets it wait.
		charges := s.sendUnknownCharges()
		s.awaitDone(charges)
		s.rollTo(current)
		s.requeueCharges(charges)
		s.repairExpected()

		charges = s.sendUnknownCharges()
		s.rollTo(released)
		s.requeueCharges(charges)
		s.repairExpected()
	})
}

// serviceOn builds today's example on a released library.
func serviceOn(t *testing.T, release baseline.Release) (binary string) {
	checkout := release.Checkout(t)
	require.NoError(t, os.CopyFS(filepath.Join(checkout, example), os.DirFS(filepath.Join(root, example))))
	for _, file := range []string{"examples/go.mod", "examples/go.sum"} { // They add stripe-go.
		text := manual.Read(t, filepath.Join(root, file))
		require.NoError(t, os.WriteFile(filepath.Join(checkout, file), []byte(text), 0o600))
	}
	return buildService(t, checkout)
}

// sendUnknownCharges sends orders that Stripe charges, but whose responses are all lost until requeueCharges.
func (s *shop) sendUnknownCharges() (orders []string) {
	orders = s.sendWithFaults(3, slices.Repeat([]stripeFault{responseLost}, 10_000)...)
	s.needsRepair = append(s.needsRepair, events(placed, orders)...)
	s.await("the charges and their emails", func() bool {
		isUncharged := func(order string) bool { return len(s.stripe.chargesOf(order)) == 0 }
		return !slices.ContainsFunc(orders, isUncharged) && len(s.unfinished(orders)) == len(orders)
	})
	return orders
}

// rollTo replaces both instances during their calls, one by SIGTERM and one by a kill.
func (s *shop) rollTo(binary string) {
	emails := s.sendUnknownEmails()
	s.awaitDone(emails)
	s.replaceGracefully(0, binary)
	s.replaceByKill(1, binary)
	s.awaitDone(s.orders)

	// The new instances must not send what the old ones have left unknown, so these come back to the poison queue.
	letters := s.deadLetters()
	for _, event := range events(shipped, emails) {
		s.confirm(s.command("requeue"), letters[event][0])
	}
	s.awaitDone(emails)
}

// requeueCharges settles nothing, so the instances must repeat each call with the key that their predecessors used.
func (s *shop) requeueCharges(orders []string) {
	s.stripe.plan(orders)
	letters := s.deadLetters()
	for _, event := range events(placed, orders) {
		require.Contains(s, letters, event)
		s.confirm(s.command("requeue"), letters[event][0])
		s.needsRepair = slices.DeleteFunc(s.needsRepair, func(other string) bool { return other == event })
	}
}
