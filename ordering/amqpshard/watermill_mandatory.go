package amqpshard

import (
	"sync"
	"sync/atomic"

	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp "github.com/rabbitmq/amqp091-go"
)

// sendsPerChannel is the number of messages after which a [mandatoryChannel] replaces its AMQP channel. Nothing drains the
// buffer of messages that the broker returns as unroutable, so that buffer must have room for every message sent.
const sendsPerChannel = 1024

// mandatoryChannel is an AMQP channel on which a [WatermillPublisher] sends messages that a queue must take, and which it
// keeps between calls. Each member of its pool has one, and another serves an operator's requeue of dead letters (a
// repair). A repair makes hundreds of Publish calls at once. With a channel each, they could exceed the user's channel
// limit, and the broker would close the connection.
//
// The channel is replaced after any failure, because a quorum queue goes on refusing a channel that it has refused once.
type mandatoryChannel struct {
	unconfirmed sync.WaitGroup
	hasFailed   atomic.Bool

	mu       sync.Mutex // held while sending
	sent     int
	prepared map[destination]bool

	// These change only under mu, while no message is unconfirmed.
	ch       *amqp.Channel
	returned chan amqp.Return
	closed   func() error // waits until ch is closed, and returns the reason
}

// publish returns nil once a queue has stored the message. The user's marshaler need not put anything into a message that
// identifies it, so if the broker returns one message as unroutable, all calls that still await a confirmation fail.
func (c *mandatoryChannel) publish(conn *connection, config stock.Config, to destination, msg *prepared) error {
	confirmation, err := c.send(conn, config, to, msg)
	if err != nil {
		return err
	}
	defer c.unconfirmed.Done()
	switch isConfirmed := confirmation.Wait(); {
	case len(c.returned) > 0:
		// The broker also confirms an unroutable message, but returns it first.
		err = errNotTaken
	case isConfirmed:
		return nil
	case c.ch.IsClosed():
		err = c.closed()
	default:
		err = errRefused
	}
	c.hasFailed.Store(true)
	return err
}

func (c *mandatoryChannel) send(
	conn *connection, config stock.Config, to destination, msg *prepared,
) (*amqp.DeferredConfirmation, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ch == nil || c.ch.IsClosed() || c.hasFailed.Load() || c.sent == sendsPerChannel {
		if err := c.reopen(conn); err != nil {
			return nil, err
		}
	}
	if !c.prepared[to] {
		// Wait for the pending confirmations first, because the broker closes the channel if it refuses prepare.
		c.unconfirmed.Wait()
		if err := to.prepare(c.ch, config); err != nil {
			return nil, err
		}
		c.prepared[to] = true
	}
	publishing := msg.take()
	fitReason(publishing, conn.frameMax())
	exchange, key := to.route(config, publishing)
	confirmation, err := c.ch.PublishWithDeferredConfirm(exchange, key, true, false, publishing)
	if err == nil {
		c.sent++
		c.unconfirmed.Add(1)
	}
	return confirmation, err
}

func (c *mandatoryChannel) reopen(conn *connection) (err error) {
	c.unconfirmed.Wait()
	if c.ch != nil {
		_ = c.ch.Close() // The broker may have closed it.
	}
	if c.ch, err = conn.Channel(); err != nil {
		return err
	}
	reason := c.ch.NotifyClose(make(chan *amqp.Error, 1))
	c.closed = sync.OnceValue(func() error { return closedError(<-reason) })
	c.returned = c.ch.NotifyReturn(make(chan amqp.Return, sendsPerChannel))
	c.sent, c.prepared = 0, map[destination]bool{}
	err = c.ch.Confirm(false)
	c.hasFailed.Store(err != nil)
	return err
}
