package failover_test

import (
	"context"
	"encoding/binary"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/dns/dnsmessage"
	"golang.org/x/sys/unix"
)

// machine is a TCP proxy that stands for a database's machine. Unlike package proxy, it can make Linux drop the packets
// for its own sockets, so that clients get neither a handshake nor an acknowledgement.
type machine struct {
	t        *testing.T
	listener *net.TCPListener
	running  sync.WaitGroup

	ignoresNextLogin atomic.Bool // The machine accepts the next connection, never answers it, and resets this flag.

	mu      sync.Mutex
	isDeaf  bool
	clients []*net.TCPConn
	servers []net.Conn
}

// newMachines starts a machine before each of two servers. They share a port, as the addresses of one name must.
func newMachines(t *testing.T, firstServer, secondServer string) (first, second *machine) {
	var config net.ListenConfig
	config.SetMultipathTCP(false) // Its sockets ignore a packet filter.
	for tries := 1; ; tries++ {
		one := must(config.Listen(t.Context(), "tcp", "127.0.0.2:0"))(t)
		_, port, _ := net.SplitHostPort(one.Addr().String())
		other, err := config.Listen(t.Context(), "tcp", "127.0.0.3:"+port)
		if err == nil {
			return startMachine(t, one, firstServer), startMachine(t, other, secondServer)
		}
		require.NoError(t, one.Close())
		require.Less(t, tries, 10, "no port is free at both addresses: %v", err)
	}
}

func startMachine(t *testing.T, listener net.Listener, server string) *machine {
	m := &machine{t: t, listener: listener.(*net.TCPListener)}
	m.running.Go(func() {
		for client, err := m.listener.AcceptTCP(); err == nil; client, err = m.listener.AcceptTCP() {
			m.connect(client, server)
		}
		m.endSessions()
		for _, client := range m.clients {
			_ = client.Close()
		}
	})
	t.Cleanup(m.stop)
	return m
}

func (m *machine) address() *net.TCPAddr { return m.listener.Addr().(*net.TCPAddr) }

func (m *machine) connect(client *net.TCPConn, address string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	_ = client.SetKeepAlive(false) // Unanswered probes would end in a reset, which a lost machine does not send.
	m.clients = append(m.clients, client)
	if m.isDeaf {
		m.dropPacketsFor(client)
		return
	}
	if m.ignoresNextLogin.Swap(false) {
		return
	}
	server, err := net.Dial("tcp", address)
	if err != nil {
		_ = client.Close()
		return
	}
	m.servers = append(m.servers, server)
	m.running.Go(func() { m.forward(server, client) })
	m.running.Go(func() { m.forward(client, server) })
}

func (m *machine) forward(to, from net.Conn) {
	_, _ = io.Copy(to, from)
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.isDeaf {
		_ = to.Close()
	}
}

// dropPackets makes the machine ignore open connections and new ones. It still sends the responses to earlier requests.
func (m *machine) dropPackets() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.isDeaf = true
	m.dropPacketsFor(m.listener)
	for _, client := range m.clients {
		m.dropPacketsFor(client)
	}
}

// dropPacketsFor ignores a socket that is closed.
func (m *machine) dropPacketsFor(socket syscall.Conn) {
	acceptNothing := unix.SockFprog{Len: 1, Filter: &unix.SockFilter{Code: unix.BPF_RET}}
	if raw, err := socket.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) {
			if err := unix.SetsockoptSockFprog(int(fd), unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &acceptNothing); err != nil {
				m.t.Errorf("cannot drop packets: %v", err)
			}
		})
	}
}

// endSessions closes the connections to the server, and returns how many there have been.
func (m *machine) endSessions() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, server := range m.servers {
		_ = server.Close()
	}
	return len(m.servers)
}

// stop closes all sockets, so that clients no longer wait for the machine.
func (m *machine) stop() {
	_ = m.listener.Close()
	m.running.Wait()
}

// addressesByName has the records of this process's name server, for names that end in a dot.
var addressesByName sync.Map

// pointName lets a name resolve to the machines' addresses, in this order.
func pointName(name string, machines ...*machine) { addressesByName.Store(name, machines) }

// The drivers use the default resolver, as they do in production. It asks no real name server.
func init() {
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
		client, server := net.Pipe()
		go answerLookup(server) // It ends when the resolver closes its side.
		return client, nil
	}}
}

// answerLookup serves one query in the format of DNS over TCP, where two bytes give each message's length.
func answerLookup(conn net.Conn) {
	defer func() { _ = conn.Close() }()
	var m dnsmessage.Message
	query := make([]byte, 1024)
	if n, err := conn.Read(query); err != nil || m.Unpack(query[2:n]) != nil {
		return
	}
	question := m.Questions[0]
	m.Response, m.Authoritative, m.Additionals = true, true, nil
	if machines, ok := addressesByName.Load(question.Name.String()); ok && question.Type == dnsmessage.TypeA {
		for _, host := range machines.([]*machine) {
			m.Answers = append(m.Answers, dnsmessage.Resource{
				Header: dnsmessage.ResourceHeader{Name: question.Name, Class: question.Class},
				Body:   &dnsmessage.AResource{A: [4]byte(host.address().IP.To4())},
			})
		}
	}
	if answer, err := m.Pack(); err == nil {
		_, _ = conn.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(answer))), answer...))
	}
}
