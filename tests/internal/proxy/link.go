package proxy

import (
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// connection is a client's connection, together with the proxy's connection to the server.
type connection struct {
	client, server net.Conn
	isFrozen       atomic.Bool

	sentSinceTrap int // guarded by the proxy's mutex
}

func (c *connection) close() (wasOpen bool) {
	clientErr, serverErr := c.client.Close(), c.server.Close()
	return clientErr == nil || serverErr == nil
}

func (c *connection) closeUnlessFrozen() {
	if !c.isFrozen.Load() {
		c.close()
	}
}

// Throttle limits what all connections together carry in each direction. Zero removes the limit.
func (p *Proxy) Throttle(bytesPerSecond int) {
	p.requests.setRate(bytesPerSecond)
	p.answers.setRate(bytesPerSecond)
}

// pace is the bandwidth of one direction.
type pace struct {
	mu             sync.Mutex
	bytesPerSecond int
	freeAt         time.Time // when the link has carried all that it was given
}

func (p *pace) setRate(bytesPerSecond int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.bytesPerSecond = bytesPerSecond
}

// carry waits for as long as the link needs for that many bytes.
func (p *pace) carry(size int) {
	// The link makes up for this much idle time, so that sleeps that end late do not lower its rate.
	const slack = 100 * time.Millisecond

	p.mu.Lock()
	if p.bytesPerSecond == 0 {
		p.mu.Unlock()
		return
	}
	if earliest := time.Now().Add(-slack); p.freeAt.Before(earliest) {
		p.freeAt = earliest
	}
	p.freeAt = p.freeAt.Add(time.Duration(size) * time.Second / time.Duration(p.bytesPerSecond))
	due := p.freeAt
	p.mu.Unlock()
	time.Sleep(time.Until(due))
}

// Freeze freezes all open connections. A frozen connection never carries data again, so that a large write blocks, and
// neither side learns that the other has closed it. Cut ends it. New connections work.
func (p *Proxy) Freeze() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.freezeAll()
}

func (p *Proxy) freezeAll() {
	for _, conn := range p.conns {
		conn.isFrozen.Store(true)
	}
}

// FreezeAt freezes the first connection on which a client sends data that matches, as [Proxy.Freeze] does. That data
// is lost. The channel is closed when it has happened. Calls of matches do not overlap.
func (p *Proxy) FreezeAt(matches func(data []byte) bool) (frozen <-chan struct{}) {
	return p.setTrap(func(conn *connection, data []byte) bool {
		if !matches(data) {
			return false
		}
		conn.isFrozen.Store(true)
		return true
	})
}

// FreezeAfter calls [Proxy.Freeze] as soon as a client has sent that many more bytes on one connection, and so in the
// middle of a larger write. The channel is closed when it has happened.
func (p *Proxy) FreezeAfter(size int) (frozen <-chan struct{}) {
	return p.setTrap(func(conn *connection, data []byte) bool {
		if conn.sentSinceTrap += len(data); conn.sentSinceTrap < size {
			return false
		}
		p.freezeAll()
		return true
	})
}

// trap is a fault that strikes once. A proxy has at most one.
type trap struct {
	strikes func(conn *connection, data []byte) bool // runs under the proxy's mutex
	struck  chan struct{}
}

func (p *Proxy) setTrap(strikes func(conn *connection, data []byte) bool) <-chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, conn := range p.conns {
		conn.sentSinceTrap = 0
	}
	p.trap = &trap{strikes: strikes, struck: make(chan struct{})}
	return p.trap.struck
}

func (p *Proxy) springTrap(conn *connection, data []byte) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.trap != nil && !conn.isFrozen.Load() && p.trap.strikes(conn, data) {
		close(p.trap.struck)
		p.trap = nil
	}
}
