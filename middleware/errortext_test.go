package middleware_test

import (
	"fmt"
	"io"
	"net/url"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

var errRequest = &url.Error{Op: "Get", URL: "https://maps.example/geocode?key=s3cr3t", Err: io.EOF}

const shortRequest = `Get "https://maps.example/…": EOF`

func TestOnlyTheHostOfAFailedRequestIsWrittenDown(t *testing.T) {
	t.Parallel()
	deploying(t, func(r *rig, d deployment) {
		d.work = func(msg *message.Message) error {
			if msg.Metadata["event_id"] == "fails" {
				return middleware.Permanent(errRequest)
			}
			middleware.AfterCommit(msg.Context(), func() { panic(errRequest) })
			return effect(msg)
		}
		s := r.deploy(d)
		s.deliverAndWantAck(change("fails", "a", 1, ""), change("commits", "b", 1, ""))
		s.wantSetAside(shortRequest)
		log := fmt.Sprint(s.log.Errors())
		assert.Contains(r, log, "AfterCommit function failed")
		assert.Contains(r, log, shortRequest)
		assert.NotContains(r, log, "s3cr3t")
	})
}

func TestRouterGetsOnlyTheHostOfARequestThatAMessageWaitsFor(t *testing.T) {
	t.Parallel()
	r := newPlainRig(t)
	r.consume(func(*message.Message) error { return fmt.Errorf("%w: %w", deduplicator.ErrUnavailable, errRequest) }, r.deduplication())
	err := r.deliver(event("1"))
	wantErrorText(t, err, shortRequest)
	wantErrorIs(t, err, errRequest)
}

// causeOnlyError has its cause only behind Unwrap.
type causeOnlyError struct{ cause error }

func (causeOnlyError) Error() string   { return "" }
func (e causeOnlyError) Unwrap() error { return e.cause }

func TestErrorWithoutATextIsWrittenDownByItsCause(t *testing.T) {
	t.Parallel()
	deploying(t, func(r *rig, d deployment) {
		d.work = func(*message.Message) error { return middleware.Permanent(causeOnlyError{io.ErrUnexpectedEOF}) }
		s := r.deploy(d)
		s.deliverAndWantAck(change("1", "a", 1, ""))
		s.wantSetAside("unexpected EOF")
		assert.Contains(r, fmt.Sprint(s.log.Errors()), "unexpected EOF")
	})
}
