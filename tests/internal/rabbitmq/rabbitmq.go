// Package rabbitmq deletes what tests leave on RabbitMQ: a server that collects
// quorum queues refuses new ones at some 1,400.
package rabbitmq

import (
	"fmt"
	"testing"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

// Drop deletes what amqpshard has for topic and for its groups. Nobody may use
// them any more. What is not there is no error.
func Drop(t testing.TB, url, topic string, shards int, groups ...string) {
	t.Helper()
	// A busy RabbitMQ 4 can answer the deletion of a quorum queue with INTERNAL_ERROR.
	const attempts = 5
	var err error
	for range attempts {
		err = drop(url, topic, shards, groups)
		if err == nil {
			return
		}
		time.Sleep(time.Second)
	}
	t.Errorf("rabbitmq: delete topic %s: %v", topic, err)
}

func drop(url, topic string, shards int, groups []string) error {
	conn, err := amqp.Dial(url)
	if err != nil {
		return err
	}
	defer conn.Close() //nolint:errcheck // nothing is left to do
	ch, err := conn.Channel()
	exchange := func(name string) {
		if err == nil {
			err = ch.ExchangeDelete(name, false, false)
		}
	}
	queue := func(name string) {
		if err == nil {
			_, err = ch.QueueDelete(name, false, false, false)
		}
	}
	for _, group := range groups {
		name := topic + "." + group
		exchange(name)
		exchange(fmt.Sprint(name, ".unrouted.", shards))
		queue(name + ".unrouted")
		for i := range shards {
			queue(fmt.Sprintf("%s.%03d", name, i))
		}
	}
	exchange(topic)
	return err
}
