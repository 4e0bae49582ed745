package kafkaprobe

import (
	"context"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestDialThroughASilentProxyEndsAndClosesALateConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, server := net.Pipe()
		slow := proxyDial(func(string, string) (net.Conn, error) {
			time.Sleep(time.Hour)
			return client, nil
		})
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := slow.withContext(ctx, "tcp", "kafka:9092")
		require.ErrorIs(t, err, context.DeadlineExceeded)

		require.NoError(t, server.SetReadDeadline(time.Now().Add(2*time.Hour)))
		_, err = server.Read(make([]byte, 1))
		require.ErrorIs(t, err, io.EOF)
	})
}
