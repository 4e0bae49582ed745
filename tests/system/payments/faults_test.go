//go:build unix

package payments_test

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/seeds"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

func TestPaymentsOutlastTheFaultsOfTheirProvider(t *testing.T) {
	wantEachEffectOnceOnBothBrokers(t, currentService, func(s *shop) {
		s.sendDuringOutages()
		s.sendUnanswerable()
		s.repairExpected()
		for _, status := range []int{
			http.StatusForbidden, http.StatusConflict, http.StatusTooManyRequests, http.StatusServiceUnavailable,
		} {
			require.Greater(s, s.stripe.timesReturned(status), attempts, "responses with the status %d", status)
		}
	})
}

func TestRunningCallsNeedNoOperatorAfterOutagesAndSIGTERM(t *testing.T) {
	wantEachEffectOnceOnBothBrokers(t, currentService, func(s *shop) {
		s.duringCalls(s.instances[0], s.interruptDatabase)
		s.awaitDone(s.orders)
		s.duringCalls(s.instances[1], s.cutBroker)
		s.awaitDone(s.orders)
		s.replaceGracefully(0, currentService(s.T))
	})
}

func TestKillLeavesOnlyItsRunningEmailsToAnOperator(t *testing.T) {
	wantEachEffectOnceOnBothBrokers(t, currentService, func(s *shop) {
		s.replaceByKill(0, currentService(s.T))
		s.repairExpected()
	})
}

// Without the call's key, stripe-go invents one at each attempt.
func TestServiceThatOmitsTheKeyStillChargesOnce(t *testing.T) {
	skipUnlessLong(t)
	withoutKey := func(t *testing.T) string {
		original, dir := testdb.Must(filepath.Abs(filepath.Join(root, example, "charge.go")))(t), t.TempDir()
		before, after, found := strings.Cut(manual.Read(t, original), "params.SetIdempotencyKey(key)")
		require.True(t, found)
		edited, overlay := filepath.Join(dir, "charge.go"), filepath.Join(dir, "overlay.json")
		require.NoError(t, os.WriteFile(edited, []byte(before+after), 0o600))
		require.NoError(t, os.WriteFile(overlay, fmt.Appendf(nil, `{"Replace": {%q: %q}}`, original, edited), 0o600))
		return buildService(t, root, "-overlay", overlay)
	}
	wantEachEffectOnceOnBothBrokers(t, withoutKey, func(s *shop) {
		orders := s.sendWithFaults(10, stripeFault{hangs: true})
		s.needsRepair = eventIDs(placed, orders)
		s.awaitDone(orders)
		for _, order := range orders {
			require.Len(s, s.stripe.chargesOf(order), 1)
		}
		s.repairExpected()
	})
}

// Here the faults overlap, and hit at any point of a call. So any email may need an operator, but no payment.
func TestBacklogIsChargedOnceThroughRandomFaults(t *testing.T) {
	skipUnlessLong(t)
	wantEachEffectOnceOnBothBrokers(t, currentService, func(s *shop) {
		seed := seeds.FromEnv(s, "CHAOS_SEED")
		random := rand.New(rand.NewPCG(seed, 0))
		restart := func(stop func(*instance)) {
			slot := random.IntN(len(s.instances))
			stop(s.instances[slot])
			s.instances[slot] = s.start(currentService(s.T))
		}
		faults := slices.Repeat([]func(){
			s.interruptDatabase,
			s.cutBroker,
			func() { restart(s.kill) },
			func() { restart(func(i *instance) { s.sigterm(i); s.awaitCleanExit(i) }) },
		}, 2)
		for _, next := range random.Perm(len(faults)) {
			orders := s.newOrders(125)
			for order := range slices.Chunk(orders, 1) {
				s.stripe.plan(order, randomPlan(random)...)
			}
			s.needsRepair = append(s.needsRepair, eventIDs(shipped, orders)...)
			s.send(orders[:25])
			s.await("progress", func() bool { return len(s.unfinished(orders[:25])) < 25 })
			s.send(orders[25:])
			time.Sleep(time.Duration(random.IntN(100)) * time.Millisecond)
			faults[next]()
		}
		s.repair()
	})
}

func randomPlan(random *rand.Rand) (plan []stripeFault) {
	if random.IntN(50) == 0 {
		plan = []stripeFault{{hangs: true}, {}, {}}
	}
	for faults := []stripeFault{rateLimited, unavailable, disconnected, responseLost}; random.IntN(3) == 0; {
		plan = append(plan, faults[random.IntN(len(faults))])
	}
	return plan
}

func skipUnlessLong(t *testing.T) {
	if !need.Long() {
		t.Skip("run make test-long SUITES=tests/system/payments")
	}
}

// attempts is how often NewFailureHandling tries a message by default.
const attempts = 6

var (
	rateLimited  = stripeFault{rejects: http.StatusTooManyRequests}
	forbidden    = stripeFault{rejects: http.StatusForbidden}
	unavailable  = stripeFault{rejects: http.StatusServiceUnavailable}
	disconnected = stripeFault{rejects: http.StatusServiceUnavailable, isLost: true}
	responseLost = stripeFault{isLost: true}
)

// lasting repeats a fault more often than a message has attempts. In the long form, that takes over half a minute.
func lasting[F stripeFault | mailFault](fault F) []F {
	if need.Long() {
		return slices.Repeat([]F{fault}, 5*attempts)
	}
	return slices.Repeat([]F{fault}, attempts+1)
}

// sendWithFaults sends n new orders, whose requests to Stripe meet the faults in turn.
func (s *shop) sendWithFaults(n int, faults ...stripeFault) (orders []string) {
	orders = s.newOrders(n)
	s.stripe.plan(orders, faults...)
	s.send(orders)
	return orders
}

// sendDuringOutages sends orders that need no operator.
func (s *shop) sendDuringOutages() {
	for _, plan := range [][]stripeFault{
		lasting(rateLimited), lasting(forbidden), lasting(unavailable), lasting(disconnected), lasting(responseLost),
		append([]stripeFault{responseLost, responseLost}, lasting(rateLimited)...),
		append([]stripeFault{{hangs: true}}, lasting(stripeFault{})...), // a timeout, and then 409
	} {
		s.sendWithFaults(2, plan...)
	}
	decline := stripeFault{stores: http.StatusPaymentRequired}
	s.declined = slices.Concat(s.sendWithFaults(1, decline), s.sendWithFaults(1, unavailable, decline))

	orders := s.newOrders(2)
	s.mail.plan(orders, lasting(serverIsBusy)...)
	s.send(orders)
}

// sendUnanswerable sends orders that only an operator can complete.
func (s *shop) sendUnanswerable() {
	refused := s.sendWithFaults(1, stripeFault{rejects: http.StatusBadRequest})
	failed := s.sendWithFaults(1, stripeFault{stores: http.StatusInternalServerError})
	s.needsRepair = append(s.needsRepair, eventIDs(placed, slices.Concat(refused, failed))...)
	s.sendUnknownEmails()
	s.awaitDone(failed)
	s.stripe.chargeByHand(failed[0]) // Stripe would only replay its 500.
}

// sendUnknownEmails sends two orders whose emails get no reply. The server accepts only one of them.
func (s *shop) sendUnknownEmails() (orders []string) {
	orders = s.newOrders(2)
	s.mail.plan(orders[:1], replyIsLost)
	s.mail.plan(orders[1:], emailIsLost)
	s.needsRepair = append(s.needsRepair, eventIDs(shipped, orders)...)
	s.send(orders)
	return orders
}

// interruptDatabase lets the running calls end during an outage that outlasts the ledger's limit for a statement.
func (s *shop) interruptDatabase() {
	s.toDatabase.Refuse(true)
	s.gate.open()
	time.Sleep(10 * time.Second)
	s.toDatabase.Refuse(false)
}

// timeToNotice keeps calls running while a fault reaches their instance.
const timeToNotice = 500 * time.Millisecond

func (s *shop) cutBroker() {
	s.toBroker.CutWhenConnected(s)
	time.Sleep(timeToNotice)
}

// replaceGracefully sends SIGTERM to an instance during its calls, and starts another.
func (s *shop) replaceGracefully(slot int, binary string) {
	old, first := s.instances[slot], len(s.orders)
	s.duringCalls(old, func() {
		s.sigterm(old)
		time.Sleep(timeToNotice)
	})
	s.instances[slot] = s.start(binary)
	s.awaitCleanExit(old)
	s.awaitDone(s.orders[first:])
}

// replaceByKill kills an instance during its calls, and starts another.
func (s *shop) replaceByKill(slot int, binary string) {
	old := s.instances[slot]
	emails := s.duringCalls(old, func() { s.kill(old) })
	s.needsRepair = append(s.needsRepair, eventIDs(shipped, emails)...)
	s.instances[slot] = s.start(binary)
}
