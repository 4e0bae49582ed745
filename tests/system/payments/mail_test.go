//go:build unix

package payments_test

import (
	"bytes"
	"net"
	"net/mail"
	"net/textproto"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// mailMock is an SMTP server. Like a real one, it accepts the same email any number of times.
// The local part of a recipient's address is the order's id.
type mailMock struct {
	t    *testing.T
	gate *gate

	mu    sync.Mutex
	plans map[string][]mailFault // by order, for its next emails
	sent  map[string][]string    // the Message-IDs of each order's accepted emails
}

// mailFault is what goes wrong with one email. The zero value is a healthy email.
type mailFault int

const (
	serverIsBusy mailFault = iota + 1 // The recipient gets the reply 421.
	emailIsLost                       // The connection ends after the body, which is not accepted.
	replyIsLost                       // The connection ends after the body, which is accepted.
	stopsEarly                        // A closed gate stops the email before its body, instead of before the last reply.
)

func newMailMock(t *testing.T, gate *gate) *mailMock {
	return &mailMock{t: t, gate: gate, plans: map[string][]mailFault{}, sent: map[string][]string{}}
}

// listen opens a port for one instance of the service.
func (m *mailMock) listen(instance string) (address string) {
	listener := testdb.Must(net.Listen("tcp", "127.0.0.1:0"))(m.t)
	var running sync.WaitGroup
	running.Go(func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			running.Go(func() {
				m.serve(textproto.NewConn(conn), instance)
				_ = conn.Close()
			})
		}
	})
	m.t.Cleanup(func() {
		_ = listener.Close()
		running.Wait()
	})
	return listener.Addr().String()
}

// serve receives one email.
func (m *mailMock) serve(conn *textproto.Conn, instance string) {
	// exchange sends a reply, and reads the command that must follow.
	var argument string
	exchange := func(reply, command string) (ok bool) {
		_ = conn.PrintfLine("%s", reply) // If this fails, so does the read.
		line, err := conn.ReadLine()
		argument, ok = strings.CutPrefix(line, command)
		return ok && err == nil
	}
	if !exchange("220 ready", "EHLO") || !exchange("250 hello", "MAIL FROM:") || !exchange("250 ok", "RCPT TO:<") {
		return
	}
	order, _, _ := strings.Cut(argument, "@")
	fault := m.nextFault(order)
	switch fault {
	case serverIsBusy:
		_ = conn.PrintfLine("421 try again later")
		return
	case stopsEarly:
		m.gate.pass(call{instance: instance, order: order, kind: unsentEmail})
	}
	if !exchange("250 ok", "DATA") || conn.PrintfLine("354 go on") != nil {
		return
	}
	text, err := conn.ReadDotBytes()
	if err != nil || fault == emailIsLost {
		return
	}
	m.accept(order, text)
	m.gate.pass(call{instance: instance, order: order, kind: sentEmail})
	if fault != replyIsLost && exchange("250 queued", "QUIT") {
		_ = conn.PrintfLine("221 bye")
	}
}

func (m *mailMock) nextFault(order string) mailFault {
	m.mu.Lock()
	defer m.mu.Unlock()
	return takeFirst(m.plans, order)
}

func (m *mailMock) accept(order string, text []byte) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if email, err := mail.ReadMessage(bytes.NewReader(text)); assert.NoError(m.t, err) {
		m.sent[order] = append(m.sent[order], email.Header.Get("Message-ID"))
	}
}

// plan replaces the faults of each order's next emails.
func (m *mailMock) plan(orders []string, faults ...mailFault) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, order := range orders {
		m.plans[order] = faults
	}
}

func (m *mailMock) emailsOf(order string) (messageIDs []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.sent[order]
}
