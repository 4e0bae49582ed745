package consumer

import (
	"sync"
	"sync/atomic"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

const maxIdleWorkers = 32

// workerPool reuses goroutines, because growing a new stack for the database driver costs more than scheduling a
// message. It sets no limit: the scheduler does.
type workerPool struct {
	run     func(*batch)
	next    chan *batch
	idle    atomic.Int32
	workers sync.WaitGroup
}

func newWorkerPool(run func(*batch)) *workerPool {
	return &workerPool{run: run, next: make(chan *batch)}
}

func (p *workerPool) start(b *batch) {
	select {
	case p.next <- b:
	default:
		p.workers.Go(func() { p.work(b) })
	}
}

func (p *workerPool) work(b *batch) {
	async.GrowStack()
	for b != nil {
		p.run(b)
		b = nil
		if p.idle.Add(1) <= maxIdleWorkers {
			b = <-p.next
		}
		p.idle.Add(-1)
	}
}

// close waits for all workers.
func (p *workerPool) close() {
	close(p.next)
	p.workers.Wait()
}
