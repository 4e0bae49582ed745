package ledger_test

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// Net/http by itself sends a request with a key again when a connection breaks. A label that must
// not be made twice is sent once, however its request gets to the carrier.
func TestTransportSendsOnceB102(t *testing.T) {
	t.Parallel()
	k := newKit(t, testdb.Create(t, testdb.SQLite), ledger.Lease)
	for name, way := range map[string]struct {
		reused, http2 bool // a connection that has served a request
		body          string
		headers       []string
		repeated      bool // if that is allowed
	}{
		"new connection":             {body: "parcel"},
		"reused connection":          {reused: true, body: "parcel", repeated: true},
		"reused connection, no body": {reused: true, repeated: true},
		"HTTP/2":                     {reused: true, http2: true, body: "parcel"},
		"the call's own header":      {reused: true, headers: []string{"Idempotency-Key"}, repeated: true},
		"another header":             {reused: true, headers: []string{"X-Idempotency-Key"}, repeated: true},
		"headers and a body":         {reused: true, body: "parcel", headers: []string{"Idempotency-Key", "X-Idempotency-Key"}, repeated: true},
	} {
		for i, effect := range []ledger.Effect{retried, ledger.AskOperator("label"), ledger.AskProvider("label", k.provider.ask)} {
			keys := make(chan string, 10)
			server := httptest.NewUnstartedServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
				if r.Method == http.MethodPost {
					_, _ = io.Copy(io.Discard, r.Body)
					keys <- r.Header.Get("Idempotency-Key")
					panic(http.ErrAbortHandler)
				}
			}))
			if server.EnableHTTP2 = way.http2; way.http2 {
				server.StartTLS()
			} else {
				server.Start()
			}
			client := server.Client()
			client.Transport = &ledger.Transport{Base: client.Transport}
			sent, tries := "", atomic.Int32{}
			_, err := ledger.Do(k.of(fmt.Sprint(name, i)), k.ledger, effect, nil, func(ctx context.Context, key string) (string, error) {
				sent = key
				// Net/http does not keep an HTTP/1 connection whose writing goroutine is 50 ms late, as on a busy machine.
				for isKept, gets := false, 0; way.reused && !isKept && gets < 20; gets++ {
					trace := &httptrace.ClientTrace{PutIdleConn: func(err error) { isKept = err == nil }}
					must(send(httptrace.WithClientTrace(ctx, trace), client, http.MethodGet, server.URL, ""))(t)
					isKept = isKept || way.http2
				}
				ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GetConn: func(string) { tries.Add(1) }})
				request := must(http.NewRequestWithContext(ctx, http.MethodPost, server.URL, strings.NewReader(way.body)))(t)
				for _, header := range way.headers {
					request.Header.Set(header, key)
				}
				response, err := client.Do(request)
				if err == nil {
					_ = response.Body.Close()
				}
				return "", err
			})
			if v := verdict(err); v != "unknown" && v != "needs a person" {
				t.Errorf("%s: %v", name, err)
			}
			server.Close() // and wait for what is under way
			close(keys)
			requests := 0
			for key := range keys {
				equal(t, "key", key, sent)
				requests++
			}
			equal(t, name+": sent twice", requests > 1, i == 0 && way.repeated)
			equal(t, name+": net/http has tried it twice", tries.Load() > 1, i == 0 && way.repeated)
		}
	}
}

// Error codes of HTTP/2 (RFC 9113).
const (
	http2ProtocolError byte = 1
	http2RefusedStream byte = 7
	http2Cancel        byte = 8
)

// Net/http repeats what an HTTP/2 server has reset with REFUSED_STREAM. PROTOCOL_ERROR does not say that the
// server did nothing.
func TestTransportSendsOnceHTTP2ResetB102(t *testing.T) {
	t.Parallel()
	k := newKit(t, testdb.Create(t, testdb.SQLite), ledger.Lease)
	for _, code := range []byte{http2ProtocolError, http2RefusedStream} {
		for _, body := range []string{"parcel", ""} {
			// Outside Do, the transport passes a request as it is.
			unguarded := countResetRequests(t, code, body, func(post func(context.Context) error) { _ = post(t.Context()) })
			if code == http2RefusedStream && unguarded != 2 {
				t.Fatalf("body %q: net/http sent a refused request %d times, so the ledger has nothing to stop", body, unguarded)
			}
			for i, tt := range []struct {
				effect ledger.Effect
				want   int32
			}{{ledger.AskOperator("label"), 1}, {retried, unguarded}} {
				name := fmt.Sprintf("code %d, body %q, effect %d", code, body, i)
				labels := countResetRequests(t, code, body, func(post func(context.Context) error) {
					_, _ = ledger.Do(k.of(name), k.ledger, tt.effect, nil, func(ctx context.Context, _ string) (string, error) {
						return "", post(ctx)
					})
				})
				equal(t, name+": state", k.state(name), "unknown")
				equal(t, name+": labels", labels, tt.want)
			}
		}
	}
}

// countResetRequests gives call a function that posts body through the ledger's transport, to a
// server that resets the request with code. It returns how many requests the server got.
func countResetRequests(t *testing.T, code byte, body string, call func(post func(context.Context) error)) int32 {
	t.Helper()
	var requests atomic.Int32
	server := httptest.NewUnstartedServer(nil)
	server.TLS = &tls.Config{NextProtos: []string{"h2"}} //nolint:gosec // a test
	server.Config.TLSNextProto = map[string]func(*http.Server, *tls.Conn, http.Handler){
		"h2": func(_ *http.Server, conn *tls.Conn, _ http.Handler) { resetStreams(conn, code, &requests) },
	}
	server.StartTLS()
	defer server.Close()
	network := server.Client().Transport.(*http.Transport).Clone() //nolint:forcetypeassert // it is documented
	network.ForceAttemptHTTP2 = true
	defer network.CloseIdleConnections()
	client := &http.Client{Transport: &ledger.Transport{Base: network}, Timeout: patience}
	call(func(ctx context.Context) error {
		response, err := client.Do(must(http.NewRequestWithContext(ctx, http.MethodPost, server.URL, strings.NewReader(body)))(t))
		if err == nil {
			_ = response.Body.Close()
		}
		return err
	})
	return requests.Load()
}

// resetStreams resets each request on an HTTP/2 connection once it has arrived (RFC 9113): the
// first with code, and later ones so that they are not repeated.
func resetStreams(conn *tls.Conn, code byte, requests *atomic.Int32) {
	const data, headers, reset, settings, endStream = 0, 1, 3, 4, 1
	_, _ = conn.Write([]byte{0, 0, 0, settings, 0, 0, 0, 0, 0})
	_, _ = io.CopyN(io.Discard, conn, int64(len("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")))
	for {
		var frame [9]byte
		if _, err := io.ReadFull(conn, frame[:]); err != nil {
			return
		}
		length := int64(frame[0])<<16 | int64(frame[1])<<8 | int64(frame[2])
		if _, err := io.CopyN(io.Discard, conn, length); err != nil {
			return
		}
		if kind := frame[3]; (kind != data && kind != headers) || frame[4]&endStream == 0 {
			continue
		}
		if requests.Add(1) > 1 {
			code = http2Cancel
		}
		_, _ = conn.Write(append([]byte{0, 0, 4, reset, 0, frame[5], frame[6], frame[7], frame[8]}, 0, 0, 0, code))
	}
}

// refusingAddress returns an address that refuses connections until the test ends. The port of a closed listener would not
// do, because the system may give it to the next server. This is the client's port of a connection that stays open.
func refusingAddress(t *testing.T) string {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))(t)
	t.Cleanup(func() { _ = listener.Close() })
	conn := must(net.Dial("tcp", listener.Addr().String()))(t)
	t.Cleanup(func() { _ = conn.Close() })
	return conn.LocalAddr().String()
}

// What certainly did nothing is told from what may have: only requests that change something
// count, and all of a call together.
func TestTransportTellsNotSentFromUnknown(t *testing.T) {
	t.Parallel()
	k := newKit(t, testdb.Create(t, testdb.SQLite), ledger.Lease)
	refused := "http://" + refusingAddress(t)
	lost := newProvider(t)
	lost.lose = true
	silent := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }))
	t.Cleanup(silent.Close)
	get, post := func(url string) []string { return []string{http.MethodGet, url} }, func(url string) []string { return []string{http.MethodPost, url} }
	for name, tt := range map[string]struct {
		requests [][]string
		want     string
	}{
		"refused":                      {[][]string{post(refused)}, "not done"},
		"read, then refused":           {[][]string{get(k.provider.url), post(refused)}, "not done"},
		"lost":                         {[][]string{post(lost.url)}, "needs a person"},
		"lost, then refused":           {[][]string{post(lost.url), post(refused)}, "needs a person"},
		"done, then refused":           {[][]string{post(k.provider.url), post(refused)}, "needs a person"},
		"done, then a read is refused": {[][]string{post(k.provider.url), get(refused)}, "needs a person"},
		"no answer":                    {[][]string{post(silent.URL)}, "needs a person"},
		"refused, then lost elsewhere": {[][]string{post(refused), post(lost.url)}, "needs a person"},
	} {
		_, err := ledger.Do(k.of(name), k.ledger, ledger.AskOperator("label"), nil, func(ctx context.Context, _ string) (got string, err error) {
			ctx, cancel := context.WithTimeout(ctx, time.Second)
			defer cancel()
			var errs []error
			for _, r := range tt.requests {
				got, err = send(ctx, client, r[0], r[1], "")
				errs = append(errs, err)
			}
			return got, errors.Join(errs...)
		})
		equal(t, name, verdict(err), tt.want)
	}

	// A question that was not sent says nothing about the effect.
	ask := ledger.AskProvider("label", func(ctx context.Context, key string) (any, bool, error) {
		answer, err := send(ctx, client, http.MethodGet, refused, key)
		return answer, false, err
	})
	for range 2 {
		_, _, err := k.do("asked", ask, 0, errProvider)
		equal(t, "asked", verdict(err), "unknown")
	}
}
