//go:build unix

package payments_test

import (
	"slices"
	"sync"
	"time"
)

// call is a request that is running at one of the mocks.
type call struct {
	instance, order string
	kind            callKind
}

// callKind says how far a call has come.
type callKind int

const (
	charge      callKind = iota // The card is charged.
	sentEmail                   // The email is accepted.
	unsentEmail                 // The email's body has not arrived.
	callKinds                   // their number
)

// gate holds back the mocks' responses while it is closed. The zero value is open.
type gate struct {
	mu      sync.Mutex
	opened  chan struct{} // nil while the gate is open
	waiting []call
}

func (g *gate) pass(c call) {
	g.mu.Lock()
	opened := g.opened
	if opened != nil {
		g.waiting = append(g.waiting, c)
	}
	g.mu.Unlock()
	if opened != nil {
		<-opened
	}
}

func (g *gate) close() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.opened = make(chan struct{})
}

func (g *gate) open() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.opened != nil {
		close(g.opened)
	}
	g.opened, g.waiting = nil, nil
}

func (g *gate) calls() []call {
	g.mu.Lock()
	defer g.mu.Unlock()
	return slices.Clone(g.waiting)
}

// duringCalls sends new orders, and calls fault while all their calls are running: some of each kind on target, and
// some on the other instance. It returns the orders whose emails target was sending.
func (s *shop) duringCalls(target *instance, fault func()) (emails []string) {
	s.Helper()
	defer s.gate.open()
	s.await("calls of each kind on "+target.name, func() bool {
		orders := s.newOrders(10)
		s.mail.plan(orders[:5], stopsEarly)
		s.gate.close()
		s.send(orders)
		// A shard cannot move while its calls run, so give up on these orders if a rebalance keeps some from starting.
		areAllRunning := within(3*time.Second, func() bool { return len(s.gate.calls()) == 2*len(orders) })
		kinds, isShared := map[callKind][]string{}, false
		for _, c := range s.gate.calls() {
			if c.instance == target.name {
				kinds[c.kind] = append(kinds[c.kind], c.order)
			} else {
				isShared = true
			}
		}
		if areAllRunning && isShared && len(kinds) == int(callKinds) {
			emails = slices.Concat(kinds[sentEmail], kinds[unsentEmail])
			return true
		}
		s.gate.open()
		s.awaitDone(orders)
		time.Sleep(time.Second)
		return false
	})
	fault()
	return emails
}
