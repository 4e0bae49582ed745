package amqp_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/load"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// Faults of a whole broker: each version has a server of its own, which the subtests break one
// after the other. In the short form, the faults take turns on the versions.
func TestBrokerFaults(t *testing.T) {
	t.Parallel()
	for _, name := range versions {
		t.Run(string(name), func(t *testing.T) {
			t.Parallel()
			server := services.NewInstance(t, name)
			for i, fault := range []struct {
				name string
				test func(*fixture, *services.Instance)
			}{
				{"restarts under load B61 B86", testRestarts},
				{"memory alarm B63", testMemoryAlarm},
				{"stall during a declaration", testStalledDeclaration},
				{"consumer timeout B64", testConsumerTimeout}, // last: it stays short
			} {
				if slices.Contains(need.InTurn(i, versions), name) {
					t.Run(fault.name, func(t *testing.T) { fault.test(connect(t, server.Value()), server) })
				}
			}
		})
	}
}

func ctl(f *fixture, server *services.Instance, args ...string) {
	f.Helper()
	ctx, cancel := context.WithTimeout(f.Context(), 2*timeout)
	defer cancel()
	_, err := server.Tool(ctx, "rabbitmqctl", args...)
	require.NoError(f, err)
}

// Two instances and a publisher go on by themselves while the broker is restarted in
// order, and with TEST_LONG killed before that.
//
// RabbitMQ 3.10.8 loses the quorum queue that was declared last when it is killed under load.
func testRestarts(f *fixture, server *services.Instance) {
	c := newCrew(f.T, []string{f.url}, 64, load.AsPublished)
	c.start("a")
	c.start("b")
	c.balanced("the start", "a", "b")
	if need.Long() {
		require.NoError(f, server.Kill())
		require.NoError(f, server.Start(f.Context()))
		c.balanced("the broker was killed", "a", "b")
	}
	require.NoError(f, server.Restart(f.Context()))
	c.balanced("the broker was restarted", "a", "b")
	c.finish(0)
}

// While the broker has no memory, Publish ends with an error, acknowledgements count, and a
// new instance starts. All goes on by itself when it is over.
func testMemoryAlarm(f *fixture, server *services.Instance) {
	config := f.config(func(c *amqpshard.Config) { c.Shards, c.PublishTimeout = 1, 2*time.Second })
	subscriber, publisher := f.subscriber(config), f.publisher(config)
	messages := f.subscribe(subscriber)
	f.publish(publisher, newMessage("a", "1"), newMessage("a", "2"))
	first := f.receive(messages)

	ctl(f, server, "set_vm_memory_high_watermark", "absolute", "1MB")
	reset := sync.OnceFunc(func() { ctl(f, server, "set_vm_memory_high_watermark", "0.4") })
	defer reset()
	require.Eventually(f, func() bool { // the alarm comes with the next look at the memory
		return publisher.Publish(f.topic, newMessage("a", "3")) != nil
	}, timeout, poll)
	first.Ack()
	second := f.receive(messages)
	require.Equal(f, "2", string(second.Payload))
	second.Ack()
	go func() {
		for msg := range messages { // those of publishes that succeeded, or ended unconfirmed
			msg.Ack()
		}
	}()
	others := f.subscribe(f.subscriber(config))
	require.NoError(f, subscriber.Close())

	reset()
	f.publish(publisher, newMessage("a", "4"))
	for {
		msg := f.receive(others)
		msg.Ack()
		if string(msg.Payload) == "4" {
			break
		}
	}
}

// RabbitMQ gives a new quorum queue five seconds to elect its leader. Then it deletes the queue, and closes the connection
// with INTERNAL_ERROR. Here the process that stores the election's result is blocked, as on a slow disk.
func testStalledDeclaration(f *fixture, server *services.Instance) {
	config := f.config(oneShard)
	ctl(f, server, "eval", "sys:suspend(ra_log_meta), timer:apply_after(8000, sys, resume, [ra_log_meta]).")
	messages := f.subscribe(f.subscriber(config))
	f.publish(f.publisher(config), newMessage("a", "1"))
	msg := f.receive(messages)
	require.Equal(f, "1", string(msg.Payload))
	msg.Ack()
}

// A handler takes longer than the broker's consumer_timeout: its context ends, and the message comes again. Then the
// database is away until that timeout, of CONSUMER_TIMEOUT seconds, has passed CONSUMER_TIMEOUTS times for each shard.
func testConsumerTimeout(f *fixture, server *services.Instance) {
	if f.atLeast(4, 3) {
		f.Skip("the subscriber overrides the timeout from RabbitMQ 4.3 on: see TestOrderSurvivesLongDatabaseOutage")
	}
	set := func(limit time.Duration) {
		ctl(f, server, "eval", fmt.Sprintf("application:set_env(rabbit, consumer_timeout, %d), application:set_env(rabbit, channel_tick_interval, %d).",
			limit.Milliseconds(), limit.Milliseconds()/10))
	}
	set(time.Second)
	config := f.config()
	messages := f.subscribe(f.subscriber(config))
	f.publish(f.publisher(config), newMessage("a", "1"))
	first := f.receive(messages)
	await(f, first.Context().Done(), "the broker takes the message back")
	first.Nack()
	again := f.receive(messages)
	require.Equal(f, first.UUID, again.UUID)
	again.Ack()

	limit := time.Duration(env.Number(f, "CONSUMER_TIMEOUT", 1)) * time.Second
	set(limit)
	c := newCrew(f.T, []string{f.url}, 64, load.AsPublished)
	c.start("a")
	c.start("b")
	c.balanced("the start", "a", "b")
	c.server.Refuse(true)
	c.Pace.Reset(limit / 50) // or too much would wait after an hour
	timeouts := func() int { return server.Logged("has timed out waiting") }
	before, times := timeouts(), int(env.Number(f, "CONSUMER_TIMEOUTS", 3))
	require.Eventually(f, func() bool { return timeouts() >= before+times*shards }, time.Duration(times+1)*(2*limit+timeout), time.Second)
	c.Pace.Reset(load.Pace)
	c.server.Refuse(false)
	c.balanced("the database was away", "a", "b")
	c.finish(0)
}
