package consumer

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// pass is one trip of a message through the Router. The Router's goroutine carries a copy through the user's
// middlewares and waits where the handler would be, until a worker answers with the result of the transaction.
type pass struct {
	consumer *consumer
	input    *executor.Input
	attempt  int

	// carrier is the message that the Router acks or nacks at the end of the pass.
	carrier *message.Message
	entered atomic.Bool
	ctx     passContext
	cancel  context.CancelCauseFunc

	// arrived is signalled when a call begins to wait.
	arrived chan struct{}

	// These belong to the worker, and matter only if the pass does not reach the handler. See verdicts.go.
	early    bool
	entities []string

	mu     sync.Mutex
	shared passState
}

type passState struct {
	reached bool   // The middlewares have called the handler.
	waiting *call  // The call that has no reply yet.
	reply   *reply // The last reply.
	err     error  // What the middlewares have returned.

	httpStatus routerbind.HTTPStatus
}

// call is one call of the handler by the middlewares.
type call struct {
	job      *executor.Job
	reply    *reply
	answered chan struct{}
}

type reply struct {
	result  executor.Result
	handoff *outbox.Handoff

	// repeatable says that a further call is a new attempt. Otherwise it gets this reply again.
	repeatable bool
}

var (
	// dismissed is the reply to a message that has had no turn, and gets another pass.
	dismissed = &reply{result: executor.Result{Status: executor.Interrupted}}

	// bypassed is the reply once the middlewares have returned nil without calling the handler.
	bypassed = &reply{result: executor.Result{Status: executor.Interrupted}}
)

func newPass(c *consumer, d *delivery) *pass {
	p := &pass{consumer: c, input: &d.input, attempt: d.task.Attempts + 1, arrived: make(chan struct{}, 1)}
	// The worker ends the context. The message's own would end with its ack, and misses a timeout of its batch.
	p.ctx.pass = p
	values := context.WithoutCancel(d.ctx)
	if held := d.input.Held; held != nil && held.Topic != "" && held.Topic != c.executor.Route.SubscribeTopic {
		values = routerbind.WithSubscribeTopic(values, held.Topic)
	}
	p.ctx.Context, p.cancel = context.WithCancelCause(values)
	p.carrier = envelope.WithoutDelivery(d.input.Message)
	p.carrier.SetContext(&p.ctx)
	return p
}

func (p *pass) state() passState {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.shared
}

// arrive notes that the middlewares have called the handler, and returns the previous reply, if any.
func (p *pass) arrive() *reply {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.shared.reached = true
	return p.shared.reply
}

// submit offers a job to the worker and waits for the reply. Concurrent calls share one job.
func (p *pass) submit(job *executor.Job) *reply {
	p.mu.Lock()
	if last := p.shared.reply; last != nil && !last.repeatable {
		p.mu.Unlock()
		return last
	}
	if p.shared.waiting == nil {
		p.shared.waiting = &call{job: job, answered: make(chan struct{})}
	}
	waiting := p.shared.waiting
	p.mu.Unlock()

	select {
	case p.arrived <- struct{}{}:
	default:
	}
	<-waiting.answered
	return waiting.reply
}

// answer replies to the waiting call and to later ones, unless there is a final reply already.
func (p *pass) answer(r *reply) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.shared.reply == nil || p.shared.reply.repeatable {
		p.shared.reply = r
	}
	if waiting := p.shared.waiting; waiting != nil {
		waiting.reply, p.shared.waiting = r, nil
		close(waiting.answered)
	}
}

func (p *pass) dismiss() { p.answer(dismissed) }

// job returns the job of the waiting call, or nil.
func (p *pass) job() *executor.Job {
	if waiting := p.state().waiting; waiting != nil {
		return waiting.job
	}
	return nil
}

// leave notes what the middlewares have returned.
func (p *pass) leave(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.shared.err = err
	neverAnswered := p.shared.reply == nil || !p.shared.reached
	if err == nil && p.shared.waiting == nil && neverAnswered {
		p.shared.reply = bypassed
	}
}

func (p *pass) isAcked() bool { return async.IsClosed(p.carrier.Acked()) }

// isFiltered reports whether the pass was acked without a call of the handler. A dismissed call can be acked too.
func (p *pass) isFiltered() bool {
	if !p.isAcked() {
		return false
	}
	state := p.state()
	return !state.reached || state.reply == bypassed // A call after that is detached, and runs by itself.
}

// await waits until a call is waiting or the pass is over. It returns false if it gave up first.
func (p *pass) await(abandoned <-chan struct{}, late <-chan time.Time) bool {
	for p.job() == nil && !p.isAcked() {
		select {
		case <-p.arrived:
		case <-p.carrier.Acked():
		case <-p.carrier.Nacked():
			return true
		case <-abandoned:
			return false
		case <-late:
			return false
		}
	}
	return true
}

// passContext is the context that middlewares get.
type passContext struct {
	context.Context //nolint:containedctx // It is a context.
	pass            *pass
}

type passKey struct{}

func (c *passContext) Value(key any) any {
	switch key.(type) {
	case passKey:
		return c.pass
	case sqldb.ProtectedKey:
		return true
	}
	return c.Context.Value(key)
}

func passFrom(ctx context.Context) *pass {
	p, _ := ctx.Value(passKey{}).(*pass)
	return p
}

// Attempt is middleware.Attempt.
func Attempt(ctx context.Context) int {
	if p := passFrom(ctx); p != nil {
		return p.attempt
	}
	return 0
}
