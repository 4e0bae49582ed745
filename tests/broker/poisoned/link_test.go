package poisoned_test

import (
	"bytes"
	"encoding/binary"
	"net"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// link is a slow network before the rig's broker.
type link struct {
	url       string
	roundTrip time.Duration
	uplink    int // in bytes per second and connection; 0 for no limit
	rewrite   func(response []byte) []byte
	running   sync.WaitGroup

	// trips is the length of the longest chain of requests of which each was sent after a response to the one before.
	trips    atomic.Int64
	counting sync.Mutex
}

type packet struct {
	data []byte
	due  time.Time
	trip int64
}

func (r *rig) newLink(roundTrip time.Duration, uplink int) *link {
	listener := testdb.Must(net.Listen("tcp", "127.0.0.1:0"))(r)
	upstream, own := r.host(), listener.Addr().String()
	l := &link{url: strings.Replace(r.url, upstream, own, 1), roundTrip: roundTrip, uplink: uplink}
	if r.isKafka() { // Clients connect to the address that the broker advertises.
		advertised, replacement := r.kafkaAddress(upstream), r.kafkaAddress(own)
		l.rewrite = func(response []byte) []byte { return bytes.ReplaceAll(response, advertised, replacement) }
	}
	l.running.Go(func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			l.connect(client, upstream)
		}
	})
	r.Cleanup(func() { _ = listener.Close(); l.running.Wait() })
	return l
}

func (r *rig) kafkaAddress(address string) []byte {
	parsed := testdb.Must(netip.ParseAddrPort(address))(r)
	return binary.BigEndian.AppendUint32([]byte(parsed.Addr().String()), uint32(parsed.Port()))
}

func (l *link) connect(client net.Conn, upstream string) {
	server, err := net.Dial("tcp", upstream)
	if err != nil {
		_ = client.Close()
		return
	}
	var arrived atomic.Int64 // the trip of the last request that the broker has
	l.pipe(server, client, func(p *packet) {
		if p.trip = l.trips.Load() + 1; l.uplink > 0 {
			time.Sleep(time.Duration(len(p.data)) * time.Second / time.Duration(l.uplink))
		}
	}, func(p packet) { arrived.Store(p.trip) })
	l.pipe(client, server, func(p *packet) {
		if p.trip = arrived.Load(); l.rewrite != nil {
			p.data = l.rewrite(p.data)
		}
	}, func(p packet) {
		l.counting.Lock()
		defer l.counting.Unlock()
		l.trips.Store(max(l.trips.Load(), p.trip))
	})
}

// pipe delays each packet by half a round trip.
func (l *link) pipe(to, from net.Conn, enters func(*packet), leaves func(packet)) {
	packets := make(chan packet, 4096)
	l.running.Go(func() {
		defer close(packets)
		buffer := make([]byte, 64<<10)
		for n, err := from.Read(buffer); err == nil; n, err = from.Read(buffer) {
			p := packet{data: bytes.Clone(buffer[:n]), due: time.Now().Add(l.roundTrip / 2)}
			enters(&p)
			packets <- p
		}
	})
	l.running.Go(func() {
		for p := range packets {
			time.Sleep(time.Until(p.due))
			leaves(p)
			_, _ = to.Write(p.data) // The other direction notices a closed connection.
		}
		_ = to.Close()
	})
}
