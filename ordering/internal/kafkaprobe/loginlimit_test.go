package kafkaprobe_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkaprobe"
)

func onFranz(text string) error { return fmt.Errorf("%w: %s", kerr.SaslAuthenticationFailed, text) }
func onSarama(text string) error {
	return sarama.Wrap(sarama.ErrSASLAuthenticationFailed, errors.New(text))
}

func TestLoginLimitIsToldFromAWrongPassword(t *testing.T) {
	const limit, denied = "[7]: Too many connects", "[7]: Access denied"
	for _, err := range []error{
		onFranz(limit), onSarama(limit),
		sarama.Wrap(sarama.ErrOutOfBrokers, onSarama(limit), io.EOF, onSarama(limit)),
	} {
		require.True(t, kafkaprobe.IsLoginLimit(err), "%v", err)
	}
	for _, err := range []error{
		nil, errors.New(limit), onFranz(denied), onSarama(denied),
		sarama.Wrap(sarama.ErrOutOfBrokers, onSarama(limit), onSarama(denied)),
	} {
		require.False(t, kafkaprobe.IsLoginLimit(err), "%v", err)
	}
}

func TestTimeoutDuringALoginNamesTheLimitThatCameBefore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		attempts := 0
		err := kafkaprobe.Patiently(ctx, func() error {
			if attempts++; attempts < 3 {
				return onFranz("Too many connects")
			}
			<-ctx.Done()
			return ctx.Err()
		})
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.ErrorContains(t, err, "Too many connects")
	})
}
