package main

import (
	"context"
	"io"
	"net"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// serveOnce returns the address of a server that calls greet, and then reads until its client leaves.
func serveOnce(t *testing.T, greet func(*net.TCPConn)) string {
	listener := testdb.Must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))(t)
	var running sync.WaitGroup
	running.Go(func() {
		if conn, err := listener.AcceptTCP(); err == nil {
			greet(conn)
			_, _ = io.Copy(io.Discard, conn)
			_ = conn.Close()
		}
	})
	t.Cleanup(func() {
		_ = listener.Close()
		running.Wait()
	})
	return listener.Addr().String()
}

func TestEmailIsUnknownOnlyIfTheReplyToItsBodyIsLost(t *testing.T) {
	t.Parallel()
	const (
		untilRecipient = "220 ready\r\n250 hello\r\n250 sender\r\n"
		untilBody      = untilRecipient + "250 recipient\r\n354 go on\r\n"
	)
	for name, c := range map[string]struct {
		replies string // The connection ends after them.
		isSent  bool
		want    marks
	}{
		"no greeting":          {want: marks{unavailable: true, notDone: true}},
		"cut before the body":  {replies: untilRecipient, want: marks{unavailable: true, notDone: true}},
		"full mailbox":         {replies: untilRecipient + "452 full\r\n", want: marks{notDone: true}},
		"unknown recipient":    {replies: untilRecipient + "550 unknown\r\n", want: marks{permanent: true}},
		"body deferred":        {replies: untilBody + "451 later\r\n", want: marks{unavailable: true, notDone: true}},
		"no reply to the body": {replies: untilBody},
		"no reply to QUIT":     {replies: untilBody + "250 queued\r\n", isSent: true},
	} {
		t.Run(name, func(t *testing.T) {
			server := serveOnce(t, func(conn *net.TCPConn) {
				_, _ = io.WriteString(conn, c.replies)
				_ = conn.CloseWrite()
			})
			err := sendEmail(t.Context(), server, "ada@customer.example", "Hello")
			require.Equal(t, c.isSent, err == nil, err)
			require.Equal(t, c.want, marksOf(err))
		})
	}
}

func TestEmailToASilentServerEndsWithItsContext(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	server := serveOnce(t, func(*net.TCPConn) { cancel() })
	err := sendEmail(ctx, server, "ada@customer.example", "Hello")
	require.Equal(t, marks{unavailable: true, notDone: true}, marksOf(err))
}
