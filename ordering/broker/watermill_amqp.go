package broker

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	stockamqp "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
)

const (
	// amqpHeartbeat is the same interval as amqpshard's own clients use. The URL's parameter heartbeat overrides it.
	amqpHeartbeat = 3 * time.Second

	// nodeTimeout limits connecting to one of several nodes, so that one that hangs does not delay the others for long.
	nodeTimeout = 5 * time.Second
)

// watermillAMQP builds on watermill-amqp and an x-consistent-hash exchange.
type watermillAMQP struct {
	rabbitMQTopics

	config  stockamqp.Config
	hosts   []string
	shards  int
	key     func(*message.Message) (string, error)
	options amqpshard.WatermillOptions

	publishTimeout time.Duration
}

func newWatermillAMQP(e endpoint, c Config) (backend, error) {
	if c.RabbitMQ != nil && c.WatermillAMQP == nil {
		return nil, invalid("Config.RabbitMQ does not apply under WatermillClients: move its settings to WatermillAMQP")
	}
	own, err := rabbitMQConfig(e, c)
	if err != nil {
		return nil, err
	}
	w := watermillAMQP{
		hosts: e.hosts, shards: cmp.Or(own.Shards, defaultShards), key: c.Key, publishTimeout: c.PublishTimeout,
		options: amqpshard.WatermillOptions{HandlerTimeout: c.HandlerTimeout, CloseTimeout: c.CloseTimeout},

		rabbitMQTopics: newRabbitMQTopics(c),
	}
	url, connection := own.URLs[0], own.Connection
	connection.Heartbeat = amqpHeartbeat
	if len(e.hosts) > 1 {
		// watermill-amqp takes one URL, and would check every node's certificate against that host. So the dialer
		// chooses the node and encrypts, and the client sees a plain connection.
		url = schemeAMQP + strings.TrimPrefix(url, e.scheme)
		// rabbitMQConfig has validated the parameter, so an error means that it is absent, and the result is then 0.
		milliseconds, _ := e.tuning(paramConnectionTimeout)
		timeout := cmp.Or(time.Duration(milliseconds)*time.Millisecond, nodeTimeout)
		connection.Dial, connection.TLSClientConfig = dialAnyNode(e.hosts, c.TLS, timeout), nil
	}
	w.config = amqpshard.ConsistentHash(url, queueGroup(c.Group), w.shards)
	w.config.Connection.AmqpConfig = &connection
	if c.WatermillAMQP != nil {
		c.WatermillAMQP(&w.config)
	}
	return w, nil
}

func (w watermillAMQP) newSubscriber(group string, logger watermill.LoggerAdapter) (shardSubscriber, error) {
	config := amqpshard.WithConsistentHash(w.config, queueGroup(group), w.shards)
	return amqpshard.NewWatermillSubscriber(config, w.options, logger)
}

func (w watermillAMQP) newPublisher(logger watermill.LoggerAdapter) (shardPublisher, error) {
	publisher, err := amqpshard.NewWatermillPublisher(w.config, w.key, logger)
	if err != nil {
		return nil, fmt.Errorf("broker: publisher for %s: %w", strings.Join(w.hosts, ", "), err)
	}
	publisher.PublishTimeout = w.publishTimeout
	return rabbitMQPublisher{shardPublisher: publisher, topics: w.rabbitMQTopics}, nil
}

// dialAnyNode returns a dialer that tries the hosts in random order, with TLS unless encryption is nil.
func dialAnyNode(hosts []string, encryption *tls.Config, timeout time.Duration) func(string, string) (net.Conn, error) {
	return func(network, _ string) (net.Conn, error) {
		var problems []error
		for _, i := range rand.Perm(len(hosts)) {
			conn, err := dialNode(network, hosts[i], encryption, timeout)
			if err == nil {
				return conn, nil
			}
			problems = append(problems, err)
		}
		return nil, errors.Join(problems...)
	}
}

// dialNode connects to host, which must have a port. The connection has a deadline, which the client clears after its
// handshake.
func dialNode(network, host string, encryption *tls.Config, timeout time.Duration) (net.Conn, error) {
	conn, err := amqp.DefaultDial(timeout)(network, host)
	if err != nil || encryption == nil {
		return conn, err
	}
	name, _, _ := net.SplitHostPort(host)
	encryption = encryption.Clone()
	encryption.ServerName = cmp.Or(encryption.ServerName, name)
	encrypted := tls.Client(conn, encryption)
	if err := encrypted.Handshake(); err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return encrypted, nil
}
