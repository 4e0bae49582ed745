package kafkaprobe

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/IBM/sarama"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

const tooManyConnects = "Too many connects"

// LoginTimeout bounds the wait for the login limit on sarama, whose calls have no deadline of their own.
const LoginTimeout = 30 * time.Second

// IsLoginLimit reports whether a broker has refused a login only because it has had too many. Amazon MSK allows as few
// as four a second. It refuses the others with the error code of a wrong password, which neither client retries.
func IsLoginLimit(err error) bool {
	if !errors.Is(err, kerr.SaslAuthenticationFailed) && !errors.Is(err, sarama.ErrSASLAuthenticationFailed) {
		return false
	}
	// Sarama joins the errors of all brokers, and one of them may have refused the password. So every refusal must name
	// the limit.
	refusals := max(1, strings.Count(err.Error(), sarama.ErrSASLAuthenticationFailed.Error()))
	return strings.Count(err.Error(), tooManyConnects) >= refusals
}

// AwaitLogin waits until a broker is likely to allow logins again. It returns false if ctx ends first.
func AwaitLogin(ctx context.Context) bool {
	return async.Pause(ctx, async.Jitter(500*time.Millisecond))
}

// Patiently repeats attempt while it meets the login limit, until ctx ends.
func Patiently(ctx context.Context, attempt func() error) error {
	err := attempt()
	for IsLoginLimit(err) && AwaitLogin(ctx) {
		refusal := err
		if err = attempt(); err != nil && ctx.Err() != nil && !IsLoginLimit(err) {
			return fmt.Errorf("%w, after %w", err, refusal)
		}
	}
	return err
}

// OnSarama is [Patiently] for a call of sarama, which takes no context.
func OnSarama[T any](ctx context.Context, call func() (T, error)) (result T, err error) {
	ctx, cancel := context.WithTimeout(ctx, LoginTimeout)
	defer cancel()
	err = Patiently(ctx, func() (err error) {
		result, err = call()
		return err
	})
	if errors.Is(err, sarama.ErrOutOfBrokers) {
		// The configured addresses have failed too, so a hint about the advertised ones would mislead.
		return result, err
	}
	return result, ExplainUnreachable(err)
}

// Patient is a franz-go client that has connected, and whose requests wait for the login limit.
type Patient struct{ *kgo.Client }

// Request implements [kmsg.Requestor].
func (p Patient) Request(ctx context.Context, request kmsg.Request) (response kmsg.Response, err error) {
	err = Patiently(ctx, func() (err error) {
		response, err = p.Client.Request(ctx, request)
		if err != nil && err.Error() == kerr.SaslAuthenticationFailed.Error() {
			// The client drops the broker's text when it fails to find a group's coordinator. It has logged in before,
			// so the password is hardly the cause.
			return fmt.Errorf("%w: probably %q", err, tooManyConnects)
		}
		return err
	})
	return response, ExplainUnreachable(err)
}
