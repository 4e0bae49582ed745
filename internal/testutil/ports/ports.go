// Package ports finds addresses for the programs that tests start.
package ports

import (
	"net"
	"testing"
)

// Reserve returns an address on which a program can listen, and whose port the system gives to nobody else until the
// test ends. The program must set SO_REUSEADDR, as Go and nearly all servers do.
//
// The port of a closed listener would not do, because the next listener or client may get it. This port stays in use by
// a connection that its listener has accepted.
func Reserve(t testing.TB) (address string) {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = listener.Close() }()
	keep := func(conn net.Conn, err error) {
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = conn.Close() })
	}
	keep(net.Dial("tcp", listener.Addr().String()))
	keep(listener.Accept())
	return listener.Addr().String()
}
