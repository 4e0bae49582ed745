package core_test

import (
	"database/sql"
	"net"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// proxy stands between a pool and its database. It can lose connections without the server noticing, as a NAT gateway
// does when it is replaced.
type proxy struct {
	// before sees each request, and reports whether the server is to get it.
	before func(request string) (forward bool)

	// passesCloses lets the server see that a client has closed a connection, unless that has lost a request.
	passesCloses bool

	down    atomic.Bool  // New connections are closed at once.
	refused atomic.Int32 // Their number.

	forgotten atomic.Int64 // So many of the first connections are silent.

	mu               sync.Mutex
	clients, servers []net.Conn
}

// inFrontOf starts the proxy, which ends with the test, and returns the database as it is reached through it.
func (p *proxy) inFrontOf(t *testing.T, database *testdb.Database) *testdb.Database {
	t.Helper()
	return database.Through(t, func(upstream string) string {
		listener := must(new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0"))(t)
		var running sync.WaitGroup
		running.Go(func() {
			for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
				running.Go(func() { p.serve(t, client, upstream) })
			}
		})
		t.Cleanup(func() {
			_ = listener.Close()
			p.cut()
			p.mu.Lock()
			for _, server := range p.servers {
				_ = server.Close()
			}
			p.mu.Unlock()
			running.Wait()
		})
		return listener.Addr().String()
	})
}

// cut closes the clients' side of all connections, and refuses new ones until down is reset.
func (p *proxy) cut() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.down.Store(true)
	for _, client := range p.clients {
		_ = client.Close()
	}
}

// accepted returns how many connections have reached the server.
func (p *proxy) accepted() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.clients)
}

// forget drops all further traffic of the present connections, and hides that the server closes them. New ones work.
func (p *proxy) forget() { p.forgotten.Store(int64(p.accepted())) }

func (p *proxy) serve(t *testing.T, client net.Conn, upstream string) {
	defer func() { _ = client.Close() }()
	p.mu.Lock()
	if p.down.Load() {
		p.refused.Add(1)
		p.mu.Unlock()
		return
	}
	server, err := new(net.Dialer).DialContext(t.Context(), "tcp", upstream)
	if err != nil {
		p.mu.Unlock()
		return
	}
	p.clients, p.servers = append(p.clients, client), append(p.servers, server)
	number := int64(len(p.clients))
	p.mu.Unlock()

	var requests sync.WaitGroup
	requests.Go(func() {
		buffer, passesClose := make([]byte, 1<<16), p.passesCloses
		for n, err := client.Read(buffer); err == nil; n, err = client.Read(buffer) {
			if number > p.forgotten.Load() && p.before(string(buffer[:n])) {
				_, _ = server.Write(buffer[:n])
			} else {
				passesClose = false
			}
		}
		if passesClose {
			_ = server.Close()
		}
	})
	response := make([]byte, 1<<16)
	for n, err := server.Read(response); err == nil; n, err = server.Read(response) {
		if number > p.forgotten.Load() {
			_, _ = client.Write(response[:n])
		}
	}
	if number > p.forgotten.Load() {
		_ = client.Close()
	}
	requests.Wait()
}

// openPipelined returns a pool of pgxstore, which sends BEGIN with the claim.
func openPipelined(t *testing.T, database *testdb.Database) *sql.DB {
	t.Helper()
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(database.DSN))(t))
	t.Cleanup(func() { _ = db.Close() })
	return db
}
