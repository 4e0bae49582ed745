// Package proxy breaks the connections between clients and a server.
package proxy

import (
	"bytes"
	"encoding/binary"
	"net"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// Proxy is a TCP proxy. It listens on its port until the end of the test, whatever it does to
// connections: nobody else can take the port. It is safe for concurrent use.
type Proxy struct {
	Address  string       // host:port
	Bytes    atomic.Int64 // of answers
	Refusals atomic.Int64 // how many connections it has accepted and closed under [Proxy.Refuse]

	upstream string
	running  sync.WaitGroup

	requests, answers pace

	mu      sync.Mutex // guards what follows
	conns   []*connection
	refuses bool
	stalled chan struct{} // open while requests are held back; nil: they are not
	silent  bool          // the stall holds back answers and closes too
	loses   bool
	isKafka bool
	filter  func([]byte) bool
	trap    *trap
}

// New starts a proxy before upstream, a host and port.
func New(t testing.TB, upstream string) *Proxy {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	p := &Proxy{Address: listener.Addr().String(), upstream: upstream}
	p.running.Go(func() { p.accept(listener) })
	t.Cleanup(func() {
		_ = listener.Close()
		p.Release()
		p.Refuse(true)
		p.running.Wait()
	})
	return p
}

// NewKafka starts a proxy before a single Kafka broker that advertises upstream, which must be on 127.0.0.1. It puts its
// own port into the broker's answers, so that clients stay on the proxy without a dialer of their own.
func NewKafka(t testing.TB, upstream string) *Proxy {
	t.Helper()
	p := New(t, upstream)
	if len(kafkaAddress(upstream)) != len(kafkaAddress(p.Address)) {
		t.Fatalf("Kafka is at %s, but this test needs one broker on 127.0.0.1", upstream)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.isKafka = true
	return p
}

// kafkaAddress encodes a host and port as Kafka's protocol does.
func kafkaAddress(address string) []byte {
	host, port, _ := net.SplitHostPort(address)
	number, _ := strconv.ParseUint(port, 10, 16)
	return binary.BigEndian.AppendUint32([]byte(host), uint32(number))
}

// Cut ends all connections. New ones are accepted.
func (p *Proxy) Cut() { p.closeAll() }

// CutWhenConnected is a Cut that is sure to strike: it waits for an open connection, and ends the test if none comes.
func (p *Proxy) CutWhenConnected(t testing.TB) {
	t.Helper()
	wait.Until(t, "a connection to cut at the proxy of "+p.upstream, p.closeAll)
}

func (p *Proxy) closeAll() (wasAnyOpen bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, conn := range p.conns {
		if conn.close() {
			wasAnyOpen = true
		}
	}
	p.conns = nil
	return wasAnyOpen
}

// Refuse ends all connections, and new ones too, until it is called with false.
func (p *Proxy) Refuse(refuse bool) {
	p.mu.Lock()
	p.refuses = refuse
	p.mu.Unlock()
	p.Cut()
}

// Stall holds back what clients send, until Release.
func (p *Proxy) Stall() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.stalled == nil {
		p.stalled = make(chan struct{})
	}
}

// Silence is a Stall in both directions, as when a network drops all packets: neither side even learns that the other
// has closed its connection.
func (p *Proxy) Silence() {
	p.Stall()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.silent = true
}

// Release ends a Stall or a Silence.
func (p *Proxy) Release() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.stalled != nil {
		close(p.stalled)
		p.stalled, p.silent = nil, false
	}
}

// LoseAnswers ends each connection on which the server answers, and the answer is lost, until
// it is called with false.
func (p *Proxy) LoseAnswers(lose bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.loses = lose
}

// FilterRequests shows what clients send to passes. If that returns false, the data is lost and its connection ends.
func (p *Proxy) FilterRequests(passes func(data []byte) bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.filter = passes
}

func (p *Proxy) accept(listener net.Listener) {
	for {
		client, err := listener.Accept()
		if err != nil {
			return
		}
		server, err := net.Dial("tcp", p.upstream)
		if err != nil {
			_ = client.Close()
			continue
		}
		conn := &connection{client: client, server: server}
		p.mu.Lock()
		p.conns = append(p.conns, conn)
		if p.refuses {
			conn.close()
			p.Refusals.Add(1)
		}
		p.mu.Unlock()
		p.running.Go(func() { p.pipe(conn, server, client, p.request) })
		p.running.Go(func() { p.pipe(conn, client, server, p.answer) })
	}
}

// pipe copies until a connection ends, or pass does not let something through.
func (p *Proxy) pipe(conn *connection, to, from net.Conn, pass func(conn *connection, data []byte) bool) {
	defer conn.closeUnlessFrozen()
	buffer := make([]byte, 32<<10)
	for {
		n, err := from.Read(buffer)
		p.waitWhileSilent()
		if err != nil || !pass(conn, buffer[:n]) || conn.isFrozen.Load() {
			return
		}
		if _, err := to.Write(buffer[:n]); err != nil {
			return
		}
	}
}

func (p *Proxy) waitWhileSilent() {
	p.mu.Lock()
	stalled, silent := p.stalled, p.silent
	p.mu.Unlock()
	if silent && stalled != nil {
		<-stalled
	}
}

func (p *Proxy) request(conn *connection, data []byte) bool {
	p.requests.carry(len(data))
	p.springTrap(conn, data)
	p.mu.Lock()
	stalled, filter := p.stalled, p.filter
	p.mu.Unlock()
	if stalled != nil {
		<-stalled
	}
	return filter == nil || filter(data)
}

func (p *Proxy) answer(_ *connection, data []byte) bool {
	p.answers.carry(len(data))
	p.Bytes.Add(int64(len(data)))
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.isKafka {
		copy(data, bytes.ReplaceAll(data, kafkaAddress(p.upstream), kafkaAddress(p.Address)))
	}
	return !p.loses
}
