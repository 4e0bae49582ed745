package ledger

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptrace"
	"strings"
	"sync/atomic"
)

// Transport is an http.RoundTripper for the calls of [Do]. Requests must have the context that
// the call gets; others pass as they are.
//
//   - It sends the idempotency key in the header Idempotency-Key, unless the request has one.
//   - It marks an error by [ErrNotDone] if the provider has certainly got no request of the call
//     that could change something.
//   - It keeps net/http from repeating a request by itself, as that does when a connection
//     breaks, where the [Effect] does not allow it. Base sees the key's header in small letters
//     then.
//
// It does not repeat a request: return the error, and the message is tried again with growing
// pauses, during which no transaction is open.
type Transport struct {
	Base http.RoundTripper // nil is http.DefaultTransport
}

// RoundTrip implements http.RoundTripper.
func (t *Transport) RoundTrip(req *http.Request) (*http.Response, error) {
	base := t.Base
	if base == nil {
		base = http.DefaultTransport
	}
	e, _ := req.Context().Value(callKey{}).(*execution)
	if e == nil {
		return base.RoundTrip(req)
	}
	changes := true
	switch req.Method {
	case "", http.MethodGet, http.MethodHead, http.MethodOptions, http.MethodTrace:
		changes = false
	}
	once := changes && e.effect.window == 0
	out := req.Clone(req.Context())
	if changes && out.Header.Get(keyHeader) == "" {
		out.Header.Set(keyHeader, e.key)
	}
	if once {
		unrepeatable(out)
	}
	res, arrived, err := send(base, out, once)
	if changes && arrived {
		e.sent.Store(true)
	}
	if err != nil && !e.sent.Load() {
		err = &notSentError{err, &e.sent}
	}
	return res, err
}

// notSentError is [ErrNotDone] until a request of the call may have changed something: after a refused one the call can try
// another address, and return both errors.
type notSentError struct {
	error
	sent *atomic.Bool
}

func (e *notSentError) Is(target error) bool { return target == ErrNotDone && !e.sent.Load() }
func (e *notSentError) Unwrap() error        { return e.error }

const keyHeader = "Idempotency-Key"

// unrepeatable keeps net/http from sending req again over HTTP/1, where it repeats what has one
// of these headers in its canonical form (Request.isReplayable). To stop it as send does could be
// too late there.
func unrepeatable(req *http.Request) {
	for _, name := range []string{keyHeader, "X-Idempotency-Key"} {
		if values, ok := req.Header[name]; ok {
			delete(req.Header, name)
			req.Header[strings.ToLower(name)] = values
		}
	}
}

// send sends req. arrived is false if the provider has certainly not got it: there was no
// connection. A connection that was there may have carried it, even if it was not written yet
// when RoundTrip returned.
//
// With once, net/http is stopped when it takes another connection or stream after it has written
// the headers: over HTTP/2, Go 1.26 repeats what was reset with PROTOCOL_ERROR, too.
func send(base http.RoundTripper, req *http.Request, once bool) (res *http.Response, arrived bool, err error) {
	var asked, connected, wrote, stopped atomic.Bool
	ctx, stop := req.Context(), context.CancelFunc(nil)
	if once {
		ctx, stop = context.WithCancel(ctx) // until the call of Do ends: the response is read with it
	}
	trace := &httptrace.ClientTrace{
		GetConn: func(string) { asked.Store(true) },
		GotConn: func(httptrace.GotConnInfo) {
			connected.Store(true)
			if once && wrote.Load() {
				stopped.Store(true)
				stop()
			}
		},
		WroteHeaders: func() { connected.Store(true); wrote.Store(true) },
		WroteRequest: func(httptrace.WroteRequestInfo) { connected.Store(true) },
	}
	res, err = base.RoundTrip(req.WithContext(httptrace.WithClientTrace(ctx, trace)))
	if err != nil && stopped.Load() {
		err = fmt.Errorf("net/http was stopped from sending it again: %w", err)
	}
	return res, connected.Load() || !asked.Load(), err // what does not say that it asked for one says nothing
}
