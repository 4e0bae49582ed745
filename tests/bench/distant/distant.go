// Package distant makes a server seem to be further away. A proxy that delays the responses would need more of the
// machine's time than the server.
package distant

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"time"
)

// Dialer opens connections that delay the first read after each write.
type Dialer struct {
	Delay time.Duration

	pauses, micros atomic.Int64
}

// Dial has the signature that database drivers take.
func (d *Dialer) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	raw, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	pause, free, err := newPause(d.Delay)
	if err != nil {
		return nil, errors.Join(err, raw.Close())
	}
	return &conn{Conn: raw, pause: pause, free: free, dialer: d}, nil
}

// Added returns how long responses were really delayed, on average. It is 0 before the first.
func (d *Dialer) Added() time.Duration {
	return time.Duration(d.micros.Load()/max(1, d.pauses.Load())) * time.Microsecond
}

// RoundTrips returns how many responses were delayed.
func (d *Dialer) RoundTrips() int64 { return d.pauses.Load() }

type conn struct {
	net.Conn
	pause, free func() error
	dialer      *Dialer
	asked       atomic.Bool // The next read is the response to a write.
}

func (c *conn) Write(b []byte) (int, error) {
	c.asked.Store(true)
	return c.Conn.Write(b)
}

func (c *conn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if err == nil && c.asked.Swap(false) {
		began := time.Now()
		err = c.pause()
		c.dialer.pauses.Add(1)
		c.dialer.micros.Add(time.Since(began).Microseconds())
	}
	return n, err
}

func (c *conn) Close() error { return errors.Join(c.Conn.Close(), c.free()) }
