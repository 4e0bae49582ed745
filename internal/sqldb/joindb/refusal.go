package joindb

import (
	"context"
	"slices"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
)

// maxRefusals bounds the different mistakes that one call remembers.
const maxRefusals = 64

// mistakeError is a mistake in a handler's code that would lose or double an effect. It matches ErrInvalidOption, and
// also ErrUnavailable, so that healthy messages wait until the program is corrected.
type mistakeError struct {
	problem string

	// isAboutIsolation lets handlertest try a higher level. Wrapping ErrIsolation would make the error permanent.
	isAboutIsolation bool
}

func (e mistakeError) Error() string { return e.problem }
func (mistakeError) Unwrap() []error { return []error{errs.ErrInvalidOption, errs.ErrUnavailable} }

func (e mistakeError) Is(target error) bool {
	return e.isAboutIsolation && target == txscope.ErrIsolation
}

// refuse keeps the handler of c, or of an enclosing call, from succeeding. It returns the mistake.
func (c *Call) refuse(mistake mistakeError) error {
	if c = c.handler(); c == nil {
		return mistake
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.hasEnded && len(c.refusals) < maxRefusals && !slices.Contains(c.refusals, mistake) {
		c.refusals = append(c.refusals, mistake)
	}
	return mistake
}

// withRefusal returns a refusal in place of err, the handler's result, if the handler has succeeded, or has kept the
// refusal's text. Any other error stands. Otherwise a bad message whose failure is logged through the handle would wait
// for ever. The call must have ended.
func (c *Call) withRefusal(err error) error {
	for _, mistake := range c.refusals {
		if err == nil || strings.Contains(err.Error(), mistake.problem) {
			return mistake
		}
	}
	return err
}

const ignoredIsolation = "a repository's transaction was refused with middleware.ErrIsolation, and the handler has " +
	"succeeded without it; to fall back to a weaker level on purpose, ask middleware.JoinTx first. The error is: "

// RefuseIgnoredIsolation keeps the handler of ctx from succeeding after err, a [txscope.ErrIsolation] that has kept a
// repository's transaction from running. The pool never returns that error, so a handler may take it for a rejection of
// its message.
func RefuseIgnoredIsolation(ctx context.Context, err error) {
	innermostCall(ctx).refuseIgnoredIsolation(err)
}

func (c *Call) refuseIgnoredIsolation(err error) {
	problem := ignoredIsolation + err.Error() + ". It is at " + callersPlace()
	_ = c.refuse(mistakeError{problem: problem, isAboutIsolation: true})
}
