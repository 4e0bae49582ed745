package amqpshard

import (
	"net"
	"testing"
	"testing/synctest"
	"time"

	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"
)

func TestDialKeepsTheURLsConnectionTimeout(t *testing.T) {
	t.Parallel()
	for query, want := range map[string]time.Duration{
		"":                          firstTimeout + connectTimeout,
		"?connection_timeout=60000": firstTimeout + time.Minute,
		"?connection_timeout=200":   2 * 200 * time.Millisecond,
	} {
		synctest.Test(t, func(t *testing.T) {
			config := Config{URLs: []string{"amqp://broker.invalid/" + query}}
			config.Connection.Dial = func(string, string) (net.Conn, error) {
				unanswered, _ := net.Pipe()
				return unanswered, nil
			}
			started := time.Now()
			_, err := dial(t.Context(), config, "test")
			require.Error(t, err)
			require.Equal(t, want, time.Since(started), query)
			time.Sleep(time.Minute) // The client's own goroutines end.
		})
	}
}

func TestClientsOwnRecoveryIsTurnedOffInACopy(t *testing.T) {
	t.Parallel()
	given := amqp.Config{Recovery: new(amqp.Recovery)}
	require.Nil(t, Config{Connection: given}.withDefaults().Connection.Recovery)
	require.Nil(t, WatermillOptions{}.config(stock.ConnectionConfig{AmqpConfig: &given}).Connection.Recovery)
	require.NotNil(t, given.Recovery)
}
