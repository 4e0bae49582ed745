package ledger

import (
	"errors"
	"io"
	"net/http"
	"sync"
)

// These stand in for the HTTP status of a request that has none.
const (
	statusLost     = -1 // The request had a connection, and its response did not arrive whole.
	statusUntraced = -2 // The Base has failed without saying whether it had a connection.
	statusNotSent  = -3
)

// isDoubtful reports whether a request has failed, and may still have taken effect.
func (e Effect) isDoubtful(status int) bool {
	if status == http.StatusServiceUnavailable { // It rarely hides an effect, and without a key each doubt needs a decision.
		return e.reliesOnKey()
	}
	return status == statusLost || status == statusUntraced || status >= http.StatusInternalServerError
}

// responses follows the requests of one call that can change something. A client that retries by itself shows the
// program only its last response, so the program's [ErrNotDone] says nothing about a different, earlier one.
//
// A later success does not end the doubt: it can be a login at the same URL, or have an error in its body.
// The zero value is ready for concurrent use.
type responses struct {
	mu       sync.Mutex
	last     response
	isHidden bool // A different response has followed a doubtful one.

	isAccepted bool // The provider has accepted a request that can change something.
	hasFailed  bool // A request of any kind has failed, and none has begun since.
}

type response struct {
	path   string
	status int
}

func (r *responses) note(effect Effect, req *http.Request, status int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	next := response{req.URL.Path, status}
	r.isHidden = r.isHidden || effect.isDoubtful(r.last.status) && next != r.last
	r.last = next
	r.isAccepted = r.isAccepted || status >= http.StatusOK && status <= http.StatusSeeOther // 307 and 308 ask to send it elsewhere.
}

func (r *responses) setFailed(hasFailed bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.hasFailed = hasFailed
}

// isInDoubt reports whether the call's error leaves a request unaccounted for. The caller holds mu.
func (r *responses) isInDoubt() bool { return r.isHidden || r.isAccepted && r.hasFailed }

// hideAnEffect reports whether the call may have taken effect although it returns ErrNotDone. Where the key makes a
// repetition safe, the doubt costs little, so a lost response counts even if the program has seen it.
func (r *responses) hideAnEffect(effect Effect) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.isInDoubt() || r.last.status == statusLost && effect.reliesOnKey()
}

// confirmARefusal reports whether the call's permanent error also speaks for its earlier requests. A provider that knows
// the key repeats its verdict on a payment, but can refuse a retry for other reasons before it looks at the key.
func (r *responses) confirmARefusal(effect Effect) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return !r.isInDoubt() || effect.repeats || r.last.status == http.StatusPaymentRequired && effect.reliesOnKey()
}

// watchedBody reports a response that breaks off, after which clients retry too.
type watchedBody struct {
	io.ReadCloser
	note func(status int)
}

func (b watchedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if err != nil && !errors.Is(err, io.EOF) {
		b.note(statusLost)
	}
	return n, err
}
