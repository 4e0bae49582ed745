package ledger_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// program is one way to make a call through Transport. Zero values are what the guide recommends.
type program struct {
	policy   policy
	keys     keying
	steps    []step
	schedule schedule
	retries  retries
	marks    marks
}

type policy string

const (
	retryWithKey policy = "RetryWithKey"
	askProvider  policy = "AskProvider"
	askOperator  policy = "AskOperator"
	callAgain    policy = "CallAgain"
)

// keying says which idempotency key a charge has.
type keying string

const (
	passedKeys   keying = ""
	unsetKeys    keying = "Transport sets the key"
	ownKeys      keying = "stable keys of its own"
	inventedKeys keying = "the SDK invents keys"
	stampedKeys  keying = "the SDK invents keys, and the body changes"
	noKeys       keying = "the provider knows no keys"
)

func (k keying) areStable() bool { return k == passedKeys || k == unsetKeys || k == ownKeys }

type step string

const (
	charge            step = "charge"
	movedCharge       step = "307 and charge"
	chargeWithReceipt step = "charge and 303"
	polledJob         step = "job and poll"
	lookUp            step = "read"
	logIn             step = "login"
	annotate          step = "harmless write under an invented key"
)

type schedule string

const (
	inTurn      schedule = ""
	inPool      schedule = "parallel, but only one runs at a time, and the errors are joined"
	inErrgroup  schedule = "parallel, and the first error is returned"
	withoutWait schedule = "parallel, and the first error is returned at once"
)

// retries says who repeats a failed request once.
type retries string

const (
	noRetries        retries = ""
	retriesInSDK     retries = "retries around Transport"
	retriesInBase    retries = "retries in Base"
	retriesInProgram retries = "retries under a new key"
)

// marks says where a program departs from the guide's table of failures.
type marks string

const (
	byTheTable     marks = ""
	trustsStatuses marks = "402 is Permanent, and 503 is ErrNotDone"
	deniesTimeouts marks = "a connection error is ErrNotDone"
)

func (p program) String() string {
	parts := []string{string(p.policy), fmt.Sprintf("%q", p.steps)}
	for _, part := range []string{string(p.keys), string(p.schedule), string(p.retries), string(p.marks)} {
		if part != "" {
			parts = append(parts, part)
		}
	}
	return strings.Join(parts, "; ")
}

// receipts is a call's result: which of its steps have charged.
type receipts [maxSteps]bool

func (b books) receipts() (r receipts) {
	for i, n := range b.charges {
		r[i] = n > 0
	}
	return r
}

func (t *trial) effect() ledger.Effect {
	switch t.policy {
	case retryWithKey:
		return ledger.RetryWithKey("charge", 24*time.Hour)
	case askOperator:
		return ledger.AskOperator("charge")
	case callAgain:
		return ledger.CallAgain("charge")
	}
	return ledger.AskProvider("charge", func(context.Context, string) (any, bool, error) {
		return t.receipts(), t.receipts() != receipts{}, nil
	})
}

func (t *trial) call(ctx context.Context, key string) (receipts, error) {
	switch t.schedule {
	case inTurn, inPool:
		for i := 0; i < len(t.steps) && (t.returned == nil || t.schedule == inPool); i++ {
			t.returned = errors.Join(t.returned, (&wire{trial: t, step: i}).runStep(ctx, key))
		}
	default:
		for i := range t.steps {
			t.inFlight = append(t.inFlight, t.start(ctx, key, i))
		}
		for len(t.inFlight) > 0 && (t.returned == nil || t.schedule == inErrgroup) {
			t.returned, t.inFlight = cmp.Or(t.returned, t.inFlight[0]()), t.inFlight[1:]
		}
	}
	return t.paid, t.returned
}

// start runs a step in a goroutine until its request has arrived, and finish runs the rest. Only one goroutine runs at
// a time, so each trial is repeatable.
func (t *trial) start(ctx context.Context, key string, step int) (finish func() error) {
	arrived, release, done := make(chan struct{}), make(chan struct{}), make(chan struct{})
	var err error
	go func() {
		defer close(done)
		err = (&wire{trial: t, step: step, onArrival: func() { close(arrived); <-release }}).runStep(ctx, key)
	}()
	select {
	case <-arrived:
	case <-done:
	}
	return func() error { close(release); <-done; return err }
}

func (w *wire) runStep(ctx context.Context, key string) error {
	kind := w.steps[w.step]
	method, path := http.MethodPost, cmp.Or(map[step]string{movedCharge: "/moved", logIn: "/login", annotate: "/notes"}[kind], "/charges")
	if kind == lookUp {
		method, path = http.MethodGet, fmt.Sprint("/customers?id=", w.step)
	}
	status := w.useSDK(ctx, method, path, key)
	if w.retries == retriesInProgram && isWorthARetry(status.code) {
		status = w.useSDK(ctx, method, path, key)
	}
	if kind == polledJob && status.code/100 == 2 {
		poll := w.useSDK(ctx, http.MethodGet, "/jobs/1", key)
		if poll.code != http.StatusOK {
			poll = w.useSDK(ctx, http.MethodGet, "/jobs/1", key)
		}
		if poll.code != http.StatusOK {
			return w.mark(poll)
		}
		if status.code == http.StatusAccepted {
			return middleware.Permanent(errJobRejected)
		}
	}
	w.paid[w.step] = status.code == http.StatusOK && kind != lookUp && kind != logIn && kind != annotate
	return w.mark(status)
}

var (
	errJobRejected = errors.New("the job was rejected")
	errDeclined    = errors.New("the card was declined")
)

// reply is what an SDK returns. Its code is 0 if there is an error.
type reply struct {
	code int
	err  error
}

func isWorthARetry(status int) bool {
	return status == 0 || status == http.StatusConflict || status == http.StatusTooManyRequests || status >= 500
}

func (w *wire) useSDK(ctx context.Context, method, path, callKey string) reply {
	w.uses++
	key, body, unique := "", fmt.Sprint("step ", w.step), fmt.Sprint("attempt ", w.attempt, ", use ", w.uses)
	switch {
	case method == http.MethodGet, path == "/login":
	case path == "/notes", w.keys == inventedKeys:
		key = unique
	case w.keys == stampedKeys:
		key, body = unique, unique
	case w.keys == passedKeys:
		key = fmt.Sprint(callKey, "-", w.step)
	case w.keys == ownKeys:
		key = body
	}
	sdk := &http.Client{Transport: &ledger.Transport{Base: w}}
	request := func() reply {
		req, err := http.NewRequestWithContext(ctx, method, "https://provider.example"+path, strings.NewReader(body))
		if err != nil {
			return reply{err: err}
		}
		if key != "" {
			req.Header.Set("Idempotency-Key", key)
		}
		res, err := sdk.Do(req)
		if err == nil {
			_, err = io.ReadAll(res.Body)
			_ = res.Body.Close()
		}
		if err != nil {
			return reply{err: err}
		}
		return reply{code: res.StatusCode}
	}
	first := request()
	if w.retries == retriesInSDK && isWorthARetry(first.code) {
		return request()
	}
	return first
}

// mark applies the guide's table of failures.
func (p program) mark(r reply) error {
	err := cmp.Or(r.err, fmt.Errorf("status %d", r.code))
	notDone := fmt.Errorf("%w: %w: %w", deduplicator.ErrUnavailable, ledger.ErrNotDone, err)
	switch {
	case p.marks == trustsStatuses && r.code == http.StatusPaymentRequired:
		return middleware.Permanent(errDeclined)
	case p.marks == trustsStatuses && r.code == http.StatusServiceUnavailable, p.marks == deniesTimeouts && r.err != nil:
		return notDone
	}
	switch r.code {
	case http.StatusOK, http.StatusPaymentRequired:
		return nil
	case 0, http.StatusConflict, http.StatusServiceUnavailable, http.StatusGatewayTimeout:
		return fmt.Errorf("%w: %w", deduplicator.ErrUnavailable, err)
	case http.StatusForbidden, http.StatusTooManyRequests:
		return notDone
	case http.StatusPermanentRedirect, http.StatusBadRequest, http.StatusNotFound:
		return middleware.Permanent(err)
	}
	return err
}
