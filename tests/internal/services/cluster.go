package services

import (
	"context"
	"errors"
	"os"
	"strconv"
	"sync"
	"testing"
)

// cluster is what its nodes know of one another.
type cluster struct {
	nodes []*Instance
	names *Instance // of RabbitMQ: Erlang's register of nodes, which must outlive each of them

	hasDefaultReplicas bool // Kafka gives a topic one replica, unless its creator asks for more.
}

// NewCluster starts throw-away servers that form a cluster. See [NewInstance].
func NewCluster(t testing.TB, name Name, size int) []*Instance {
	t.Helper()
	return new(cluster).start(t, name, size)
}

// NewKafkaClusterWithDefaults is [NewCluster] with Kafka's own default.replication.factor and min.insync.replicas.
func NewKafkaClusterWithDefaults(t testing.TB, size int) []*Instance {
	t.Helper()
	return (&cluster{hasDefaultReplicas: true}).start(t, Kafka, size)
}

// EmptyDisk makes a stopped server lose all its data. It starts again under its old identity.
func (in *Instance) EmptyDisk() error {
	return errors.Join(os.RemoveAll(in.data()), os.Remove(in.path("initialized")))
}

func (c *cluster) start(t testing.TB, name Name, size int) []*Instance {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), upLimit)
	defer cancel()
	for range size {
		in := newInstance(ctx, t, name)
		if in.def.hasZooKeeper {
			t.Fatalf("services: %s cannot form a cluster: choose 3.9.0 or later", in.def.id())
		}
		in.cluster = c
		c.nodes = append(c.nodes, in)
	}
	if name.Server() == AMQP || name.Server() == AMQP4 {
		c.names = newInstance(ctx, t, name)
		if err := c.names.register(); err != nil {
			t.Fatalf("services: start epmd: %v", err)
		}
	}
	errs := make([]error, size)
	var starting sync.WaitGroup
	for i, in := range c.nodes {
		starting.Go(func() { errs[i] = in.Start(ctx) })
	}
	starting.Wait()
	err := errors.Join(errs...)
	if err == nil && c.names != nil {
		_, err = c.nodes[0].Tool(ctx, "rabbitmqctl", "await_online_nodes", strconv.Itoa(size))
	}
	if err != nil {
		t.Fatalf("%v", err)
	}
	return c.nodes
}

// register runs epmd until the instance is killed.
func (in *Instance) register() error {
	if err := os.MkdirAll(in.data(), 0o750); err != nil {
		return err
	}
	cmd, closeLog, err := in.prepared(context.Background(), []string{in.at.find("epmd"), "-address", "127.0.0.1", "-port", in.port(3)})
	if err != nil {
		return err
	}
	defer closeLog()
	if err := cmd.Start(); err != nil {
		return err
	}
	go func() { _ = cmd.Wait() }() // ends with it
	return nil
}
