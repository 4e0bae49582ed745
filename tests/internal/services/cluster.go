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
}

// NewCluster starts throw-away servers that form a cluster. See [NewInstance].
func NewCluster(t testing.TB, name Name, size int) []*Instance {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), upLimit)
	defer cancel()
	c := &cluster{}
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
