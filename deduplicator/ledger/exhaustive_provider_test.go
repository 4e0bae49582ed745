package ledger_test

import (
	"io"
	"net/http"
	"net/http/httptrace"
	"strings"
	"testing/iotest"
)

// event is what happens to one request. Where its name ends in "!", the provider has executed the request.
type event string

const (
	succeeds event = "ok!"

	// A provider that knows keys stores these responses under the key.
	isDeclined      event = "402"
	isInvalid       event = "400"
	fails           event = "500"
	failsAfterwards event = "500!"
	isRejectedLater event = "202" // Only a poll shows that the job has been turned down.

	// The provider does not look at the key for these.
	isMisdirected event = "308" // The client cannot follow it.
	isForbidden   event = "403"
	isNotFound    event = "404"
	conflicts     event = "409"
	isLimited     event = "429"
	isUnavailable event = "503"
	findsNoServer event = "refused"
	getsLost      event = "lost"

	gatewayIsUnavailable event = "503!"
	gatewayTimesOut      event = "504!"
	responseGetsLost     event = "lost!"
	bodyBreaksOff        event = "cut!"
	connectionIsDropped  event = "dropped!" // Over HTTP/1, net/http repeats a request that has a key.
	streamIsReset        event = "reset!"   // Over HTTP/2, it repeats any request, unless that is cancelled.
	otherBaseFails       event = "untraced!"
	processDies          event = "crash!"
)

var statusOf = map[event]int{
	isDeclined: 402, isInvalid: 400, fails: 500, failsAfterwards: 500, isRejectedLater: 202, isForbidden: 403,
	isNotFound: 404, conflicts: 409, isLimited: 429, isUnavailable: 503, gatewayIsUnavailable: 503, gatewayTimesOut: 504,
	isMisdirected: 308,
}

func (e event) takesEffect() bool { return strings.HasSuffix(string(e), "!") }

const maxSteps = 3

// books is what the provider has really done about each step of the call.
type books struct {
	charges [maxSteps]int
	stored  [maxSteps]int // The status under the step's stable key.
}

// wire stands for net/http, the network and the provider, for one step of a call.
type wire struct {
	*trial
	step      int
	onArrival func() // It runs once, before the first response.
}

func (w *wire) RoundTrip(req *http.Request) (*http.Response, error) {
	res, err := w.exchange(req, noEvent)
	if w.retries == retriesInBase && req.Context().Err() == nil && (err != nil || isWorthARetry(res.StatusCode)) {
		return w.exchange(req, noEvent)
	}
	return res, err
}

// noEvent stands for the event before a request that net/http has not repeated.
const noEvent event = ""

func (w *wire) exchange(req *http.Request, after event) (*http.Response, error) {
	if w.isOver {
		return nil, errLost
	}
	e := w.nextEvent(req, after != noEvent)
	trace := httptrace.ContextClientTrace(req.Context())
	if trace != nil && e != otherBaseFails {
		trace.GetConn("")
		if e != findsNoServer {
			trace.GotConn(httptrace.GotConnInfo{})
			if err := req.Context().Err(); err != nil && after != connectionIsDropped {
				return nil, err
			}
			trace.WroteHeaders()
		}
	}
	status := w.serve(req, e)
	if e == processDies {
		w.crash()
	}
	if onArrival := w.onArrival; onArrival != nil {
		w.onArrival = nil
		onArrival()
	}
	var body io.Reader = strings.NewReader("{}")
	switch e {
	case connectionIsDropped, streamIsReset:
		if after == noEvent && (e == streamIsReset || req.Header["Idempotency-Key"] != nil) {
			return w.exchange(req, e)
		}
		return nil, errLost
	case findsNoServer, getsLost, responseGetsLost, otherBaseFails, processDies:
		return nil, errLost
	case bodyBreaksOff:
		body = iotest.ErrReader(io.ErrUnexpectedEOF)
	case gatewayIsUnavailable, gatewayTimesOut:
		status = statusOf[e]
	}
	res := &http.Response{StatusCode: status, Header: http.Header{}, Body: io.NopCloser(body), Request: req}
	switch {
	case status != http.StatusOK:
	case req.URL.Path == "/moved":
		res.StatusCode, res.Header["Location"] = http.StatusTemporaryRedirect, []string{"/charges"}
	case req.URL.Path == "/charges" && w.steps[w.step] == chargeWithReceipt:
		res.StatusCode, res.Header["Location"] = http.StatusSeeOther, []string{"/receipt"}
	}
	return res, nil
}

// serve returns the status with which the provider answers.
func (w *wire) serve(req *http.Request, e event) int {
	status := statusOf[e]
	if e.takesEffect() && e != failsAfterwards {
		status = http.StatusOK
	}
	isExecuted := e.takesEffect() || e == isDeclined || e == isInvalid || e == fails || e == isRejectedLater
	if !isExecuted || req.URL.Path != "/charges" {
		return status
	}
	switch key := req.Header.Get("Idempotency-Key"); {
	case w.keys == noKeys, key == "":
	case w.keys.areStable() && w.stored[w.step] != 0:
		return w.stored[w.step]
	case w.keys.areStable():
		w.stored[w.step] = status
	case w.underInventedKey[key] != 0:
		return w.underInventedKey[key]
	default:
		w.underInventedKey[key] = status
	}
	if e.takesEffect() {
		w.charges[w.step]++
	}
	return status
}
