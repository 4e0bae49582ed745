//go:build unix

package payments_test

import (
	"cmp"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
)

// stripeMock creates payment intents, with the idempotency rules of https://docs.stripe.com/error-low-level:
//
//   - Once a request has begun to execute, its response is stored under its key and replayed, also a 402 or a 500.
//   - Authentication, the rate limit and validation come first. They neither read nor store a response.
//   - A key whose first request still executes gets 409, and a key with other parameters gets 400.
//
// Its keys never expire. An instance of the service gives its name as the API key.
type stripeMock struct {
	t    *testing.T
	url  string
	gate *gate

	mu       sync.Mutex
	plans    map[string][]stripeFault // by order, for its next requests
	byKey    map[string]*execution
	charges  map[string][]string // the ids of each order's payments
	statuses map[int]int         // how often each was returned
}

// stripeFault is what goes wrong with one request. The zero value is a healthy request.
type stripeFault struct {
	rejects int  // a status that is returned without a look at the key
	stores  int  // a status that the execution ends with, without a charge
	isLost  bool // the connection ends in place of the response
	hangs   bool // the execution outlasts the client's timeout, and ends with the order's plan
}

type stripeResponse struct {
	status int
	body   string
}

// execution is the first request with some key.
type execution struct {
	stripeResponse
	parameters string
	isRunning  bool
	hangs      bool
}

func newStripeMock(t *testing.T, gate *gate) *stripeMock {
	m := &stripeMock{
		t: t, gate: gate, plans: map[string][]stripeFault{}, byKey: map[string]*execution{},
		charges: map[string][]string{}, statuses: map[int]int{},
	}
	routes := http.NewServeMux()
	routes.HandleFunc("POST /v1/payment_intents", m.createPaymentIntent)
	server := httptest.NewServer(routes)
	t.Cleanup(server.Close)
	m.url = server.URL
	return m
}

func (m *stripeMock) createPaymentIntent(w http.ResponseWriter, r *http.Request) {
	if r.ParseForm() != nil {
		panic(http.ErrAbortHandler) // The client died while it was sending.
	}
	order, key := r.Form.Get("metadata[order_id]"), r.Header.Get("Idempotency-Key")
	assert.NotEmpty(m.t, key)
	assert.Equal(m.t, fmt.Sprint(cents), r.Form.Get("amount"))
	assert.Equal(m.t, "true", r.Form.Get("confirm"), "an unconfirmed payment intent charges nothing")

	fault := m.nextFault(order)
	response, isFirst := m.execute(order, key, r.Form.Encode(), fault)
	if isFirst {
		m.gate.pass(call{instance: strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer "), order: order, kind: charge})
		if fault.hangs {
			<-r.Context().Done()
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if isFirst {
		m.byKey[key].isRunning = false
	}
	if fault.isLost {
		panic(http.ErrAbortHandler)
	}
	m.statuses[response.status]++
	w.WriteHeader(response.status)
	_, _ = io.WriteString(w, response.body)
}

func (m *stripeMock) nextFault(order string) stripeFault {
	m.mu.Lock()
	defer m.mu.Unlock()
	return takeFirst(m.plans, order)
}

func (m *stripeMock) execute(order, key, parameters string, fault stripeFault) (response stripeResponse, isFirst bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch first := m.byKey[key]; {
	case fault.rejects != 0:
		return stripeError(fault.rejects, ""), false
	case first == nil:
	case first.isRunning, first.hangs && len(m.plans[order]) > 0:
		return stripeError(http.StatusConflict, "idempotency_error"), false
	case first.parameters != parameters:
		return stripeError(http.StatusBadRequest, "idempotency_error"), false
	default:
		return first.stripeResponse, false
	}
	first := &execution{parameters: parameters, isRunning: true, hangs: fault.hangs}
	m.byKey[key] = first
	if fault.stores != 0 {
		first.stripeResponse = stripeError(fault.stores, "")
	} else {
		body := fmt.Sprintf(`{"id": %q, "object": "payment_intent", "status": "succeeded"}`, m.addCharge(order))
		first.stripeResponse = stripeResponse{http.StatusOK, body}
	}
	return first.stripeResponse, true
}

// stripeError returns an error of the given type, or else of the usual type for its status.
func stripeError(status int, errorType string) stripeResponse {
	usual := "invalid_request_error"
	if status == http.StatusPaymentRequired {
		usual = "card_error"
	} else if status >= http.StatusInternalServerError {
		usual = "api_error"
	}
	body := fmt.Sprintf(`{"error": {"type": %q, "message": %q}}`, cmp.Or(errorType, usual), http.StatusText(status))
	return stripeResponse{status, body}
}

// addCharge needs the lock.
func (m *stripeMock) addCharge(order string) (paymentID string) {
	paymentID = fmt.Sprintf("pi_%s_%d", order, len(m.charges[order]))
	m.charges[order] = append(m.charges[order], paymentID)
	return paymentID
}

func (m *stripeMock) chargeByHand(order string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.addCharge(order)
}

// plan replaces the faults of each order's next requests.
func (m *stripeMock) plan(orders []string, faults ...stripeFault) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, order := range orders {
		m.plans[order] = faults
	}
}

func (m *stripeMock) chargesOf(order string) (paymentIDs []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.charges[order]
}

func (m *stripeMock) timesReturned(status int) int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.statuses[status]
}

// takeFirst removes and returns the first fault of an order's plan, or returns no fault.
func takeFirst[F stripeFault | mailFault](plans map[string][]F, order string) (fault F) {
	if plan := plans[order]; len(plan) > 0 {
		fault, plans[order] = plan[0], plan[1:]
	}
	return fault
}
