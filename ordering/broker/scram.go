package broker

import (
	"context"

	"github.com/twmb/franz-go/pkg/sasl"
)

// scramClient lets sarama, which has no SCRAM of its own, use that of franz-go.
type scramClient struct {
	mechanism string
	session   sasl.Session
	first     []byte // the client's first message, until it is sent
	done      bool
}

func (c *scramClient) Begin(user, password, _ string) (err error) {
	c.session, c.first, err = kafkaMechanism(c.mechanism, user, password).Authenticate(context.Background(), "")
	return err
}

func (c *scramClient) Step(challenge string) (string, error) {
	if first := c.first; first != nil {
		c.first = nil
		return string(first), nil
	}
	done, response, err := c.session.Challenge([]byte(challenge))
	c.done = done
	return string(response), err
}

func (c *scramClient) Done() bool { return c.done }
