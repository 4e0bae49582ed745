package amqp_test

import (
	"errors"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/load"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// V51: each of three nodes is killed, stands still and is stopped in order, while 20,000 events and more of 200 entities
// are published, some twice and some late. A new instance starts while a node is away.
func TestCluster(t *testing.T) {
	if os.Getenv("TEST_CLUSTER") == "" {
		t.Skip("make test-cluster runs it")
	}
	for _, name := range []services.Name{services.AMQP, services.AMQP4} { // one after the other: they are many processes
		t.Run(string(name), func(t *testing.T) {
			nodes := services.NewCluster(t, name, 3)
			var urls []string
			for _, node := range nodes {
				urls = append(urls, node.Value())
			}
			c := newCrew(t, urls, 200, load.AsPublished, load.ByNumber)
			instances := []string{"a", "b"}
			c.start("a")
			c.start("b")
			c.balanced("the start", instances...)
			before := nodes[0]
			start := func(node *services.Instance) error { return node.Start(t.Context()) }
			for _, fault := range []struct {
				name       string
				begin, end func(*services.Instance) error
			}{
				{"a node is killed", (*services.Instance).Kill, start},
				{"a node stands still", (*services.Instance).Pause, func(node *services.Instance) error {
					time.Sleep(time.Duration(env.Number(t, "CLUSTER_FREEZE", 20)) * time.Second)
					return node.Resume()
				}},
				{"a node is stopped in order", func(node *services.Instance) error { return node.Stop(t.Context()) }, start},
			} {
				t.Run(fault.name, func(t *testing.T) {
					for _, node := range nodes {
						c.Slowest()
						if replicasAreThere(t, node, time.Minute) != nil {
							t.Log("autoheal hangs, as docs/brokers/rabbitmq.md says: the node that was away is restarted")
							require.NoError(t, errors.Join(before.Kill(), before.Start(t.Context())))
						}
						require.NoError(t, replicasAreThere(t, node, timeout)) // or the fault would be that of two nodes
						before = node
						require.NoError(t, fault.begin(node))
						if len(instances) < 3 {
							instances = append(instances, "c")
							c.start("c")
							c.balanced("a node is away and an instance comes", instances...)
						}
						require.NoError(t, fault.end(node))
						c.balanced(fault.name, instances...)
						t.Logf("a publisher waited %v at most", c.Slowest())
					}
				})
			}
			c.finish(20000)
		})
	}
}

// replicasAreThere returns an error if queues would stand still without the node.
func replicasAreThere(t *testing.T, node *services.Instance, limit time.Duration) (err error) {
	for end := time.Now().Add(limit); ; {
		if _, err = node.Tool(t.Context(), "rabbitmq-queues", "check_if_node_is_quorum_critical"); err == nil || time.Now().After(end) {
			return err
		}
		time.Sleep(time.Second)
	}
}
