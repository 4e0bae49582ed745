package middleware_test

import (
	"encoding/json"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const (
	goodPayment = `{"amount": 12}`
	errorPage   = "<html>502 Bad Gateway</html>"
)

// decodePayment decodes a payload, or the response of an API.
func decodePayment(text []byte) error {
	var payment struct {
		Amount int `json:"amount"`
		Rate   int `json:"rate"`
		Fees   []struct {
			Amount int `json:"amount"`
		} `json:"fees"`
	}
	return json.Unmarshal(text, &payment)
}

// decodesPayload takes a payload with or without an envelope.
func decodesPayload(msg *message.Message) error {
	var envelope struct {
		Data json.RawMessage `json:"data"`
	}
	if json.Unmarshal(msg.Payload, &envelope) == nil && envelope.Data != nil {
		return decodePayment(envelope.Data)
	}
	return decodePayment(msg.Payload)
}

// paymentsWith returns n events of as many orders, each with the payload.
func paymentsWith(prefix, payload string, n int) []*message.Message {
	events := eventsOfOrders(prefix, n)
	for _, msg := range events {
		msg.Payload = []byte(payload)
	}
	return events
}

func TestBurstOfUndecodableEventsDelaysHealthyOnesBySeconds(t *testing.T) {
	t.Parallel()
	for name, payload := range map[string]string{
		"a wrong type":   `{"amount": "12.50"}`,
		"a fraction":     `{"amount": 12.50}`,
		"in a list":      `{"amount": 12, "fees": [{"amount": 1}, {"amount": true}]}`,
		"in an envelope": `{"id": 7, "data": {"rate": 1, "amount": {"value": 12}}}`,
		"a list":         `[{"amount": 12}]`,
		"encoded twice":  `"{\"amount\": 12}"`,
		"cut off":        `{"amount": 12`,
		"plain text":     "amount=12",
	} {
		virtualFailures(t, name, func(r *failureRig) {
			var healthy atomic.Int32
			r.start(func(msg *message.Message) error {
				err := decodesPayload(msg)
				if err == nil {
					healthy.Add(1)
				}
				return err
			}, chain{r.failureHandling(), r.concurrency(16)})
			r.shard.Send(paymentsWith("bad", payload, 500)...)
			r.shard.Send(paymentsWith("good", goodPayment, 20)...)
			time.Sleep(20 * time.Second)
			wantEqual(r, 20, healthy.Load())
			wantEqual(r, 500, len(r.poisoned.ids()))
		})
	}
}

func TestUndecodableEventGetsAllItsAttemptsOutsideABurst(t *testing.T) {
	t.Parallel()
	const bad = `{"amount": "12.50"}`
	for name, test := range map[string]struct {
		poisoned int
		then     func(r *failureRig)
		attempts int32
	}{
		"in a burst":           {10, func(*failureRig) {}, 2},
		"too few for a burst":  {9, func(*failureRig) {}, 6},
		"after a quiet minute": {10, func(*failureRig) { time.Sleep(time.Minute) }, 6},
		"after a retry has helped": {10, func(r *failureRig) {
			r.shard.Send(paymentsWith("repaired", bad, 1)...)
			time.Sleep(time.Second)
		}, 6},
	} {
		virtualFailures(t, name, func(r *failureRig) {
			r.start(func(msg *message.Message) error {
				if hasIDPrefix(msg, "repaired") && middleware.Attempt(msg.Context()) > 1 {
					return nil
				}
				return decodesPayload(msg)
			}, chain{r.failureHandling(), r.concurrency(16)})
			r.shard.Send(paymentsWith("first", bad, test.poisoned)...)
			time.Sleep(20 * time.Second)
			test.then(r)
			r.calls.Store(0)
			r.shard.Send(paymentsWith("last", bad, 1)...)
			time.Sleep(20 * time.Second)
			wantEqual(r, test.attempts, r.calls.Load())
			wantEqual(r, test.poisoned+1, len(r.poisoned.ids()))
		})
	}
}

// gatewayOutages are outages in which a healthy event fails with an error of encoding/json.
var gatewayOutages = map[string]struct{ payload, response string }{
	"an error page":                      {goodPayment, errorPage},
	"an empty response":                  {goodPayment, ""},
	"a status line":                      {goodPayment, "502 Bad Gateway"},
	"an error page, and a plain payload": {"order-7", errorPage},
}

func TestGatewaysErrorPagePoisonsNoMoreThanAnyOutage(t *testing.T) {
	t.Parallel()
	for name, outage := range gatewayOutages {
		virtualFailures(t, name, func(r *failureRig) {
			r.start(failsWith(decodePayment([]byte(outage.response))), chain{r.failureHandling(), r.concurrency(4)})
			r.shard.Send(paymentsWith("good", outage.payload, 300)...)
			time.Sleep(time.Minute)
			r.wantDeadLettersBetween(4, 30) // Each of the four retry slots serves a message for about 12 s.
		})
	}
}

// These failures could be an outage or bad data. Their messages need no retry slot, but each gets all its attempts.
func TestFailuresThatMayBeAnOutageAreNoBurst(t *testing.T) {
	t.Parallel()
	for name, outage := range map[string]struct {
		payload string
		err     error
	}{
		"a new column is NOT NULL":            {goodPayment, &pgconn.PgError{Code: "23502"}},
		"an error page, and XML":              {"<payment/>", decodePayment([]byte(errorPage))},
		"no response, and no payload":         {"", decodePayment(nil)},
		"an error in JSON, and binary":        {"\x08\x0c", decodePayment([]byte(`{"rate": "unavailable"}`))},
		"an error in JSON":                    {goodPayment, decodePayment([]byte(`{"rate": "unavailable"}`))},
		"an error with the event's member":    {goodPayment, decodePayment([]byte(`{"amount": "unavailable"}`))},
		"a response with another number":      {goodPayment, decodePayment([]byte(`{"amount": 0.5}`))},
		"an error in JSON, and a list":        {"[12]", decodePayment([]byte(`{"rate": "unavailable"}`))},
		"an error with the event's text":      {`{"rate": "flat"}`, decodePayment([]byte(`{"rate": "unavailable"}`))},
		"an error in place of a list":         {goodPayment, json.Unmarshal([]byte(`{"error": "busy"}`), new([]int))},
		"an error that begins like the event": {`{"fees": {"a": 1}}`, decodePayment([]byte(`{"fees": {}}`))},
		"broken JSON within the payload":      {`{"data": "{\"amount\": 1"}`, decodePayment([]byte(`{"amount": 1`))},
		"a response of another kind":          {goodPayment, decodePayment([]byte("[]"))},
	} {
		virtualFailures(t, name, func(r *failureRig) {
			r.start(failsWith(outage.err), chain{r.failureHandling(), r.concurrency(4)})
			for _, wave := range []string{"first", "second"} {
				r.shard.Send(paymentsWith(wave, outage.payload, 20)...)
				time.Sleep(20 * time.Second)
			}
			wantEqual(r, 40*6, r.calls.Load())
		})
	}
}

func TestGatewaysErrorPageOpensThePluginsBreaker(t *testing.T) {
	t.Parallel()
	isOpenedBy := func(r *failureRig, payload string, handler message.NoPublishHandlerFunc) bool {
		r.addPlugin(middleware.AnyOrder())
		r.start(handler)
		r.shard.Send(paymentsWith("event", payload, 12)...)
		time.Sleep(5 * time.Second)
		return strings.Contains(fmt.Sprint(r.log.Errors()), "Circuit breaker is open")
	}
	for name, outage := range gatewayOutages {
		virtualFailures(t, name, func(r *failureRig) {
			wantEqual(r, true, isOpenedBy(r, outage.payload, failsWith(decodePayment([]byte(outage.response)))))
		})
	}
	virtualFailures(t, "but undecodable events do not", func(r *failureRig) {
		wantEqual(r, false, isOpenedBy(r, `{"amount": 12`, decodesPayload))
		wantEqual(r, 12, r.failedMessages())
	})
}

func (r *failureRig) wantDeadLettersBetween(least, most int) {
	r.Helper()
	if got := len(r.poisoned.ids()); got < least || got > most {
		r.Errorf("got %d dead letters, want %d to %d", got, least, most)
	}
}
