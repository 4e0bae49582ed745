package core

import (
	"sync"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

// goroutinePool reuses goroutines whose stacks have grown to what a driver needs. It keeps them only while some
// function is running, so an idle store has none and needs no Close. The zero value is ready to use.
//
// It is not for user code, which can leave a goroutine locked to its thread.
type goroutinePool struct {
	mu      sync.Mutex
	running int
	idle    []chan<- func()
}

// start calls f on another goroutine, and never waits for one to become free.
func (p *goroutinePool) start(f func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.running++
	last := len(p.idle) - 1
	if last < 0 {
		go p.work(f)
		return
	}
	p.idle[last] <- f
	p.idle = p.idle[:last]
}

func (p *goroutinePool) work(f func()) {
	async.GrowStack()
	next := make(chan func(), 1)
	for ; f != nil; f = <-next {
		f()
		p.finished(next)
	}
}

func (p *goroutinePool) finished(next chan<- func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.idle = append(p.idle, next)
	p.running--
	if p.running > 0 {
		return
	}
	for _, idle := range p.idle {
		close(idle)
	}
	p.idle = p.idle[:0]
}
