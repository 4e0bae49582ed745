package amqp_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"

	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// clientKind is a way to configure a publisher and a subscriber.
type clientKind struct {
	name   string
	config func(url string, shards int) stock.Config // nil for amqpshard.Config

	isTransactional bool
	poolSize        int
}

var (
	ownShards    = clientKind{name: "shards"}
	hashedShards = clientKind{name: "consistent hash", config: hashedConfig}
	classicQueue = clientKind{name: "classic queue", config: classicConfig}
	quorumQueue  = clientKind{name: "quorum queue", config: quorumConfig}

	pooled              = clientKind{name: "pool", config: quorumConfig, poolSize: 2}
	transactional       = clientKind{name: "transactions", config: classicConfig, isTransactional: true}
	pooledTransactional = clientKind{name: "pool with transactions", config: classicConfig, isTransactional: true, poolSize: 2}

	allPublishers  = only(ownShards, hashedShards, classicQueue, pooled, transactional, pooledTransactional)
	allSubscribers = []clientKind{ownShards, hashedShards, classicQueue, quorumQueue}
	allSharded     = only(ownShards, hashedShards)
)

func only(kinds ...clientKind) []clientKind { return kinds }

func hashedConfig(url string, shards int) stock.Config {
	return amqpshard.ConsistentHash(url, "group", shards)
}

func classicConfig(url string, _ int) stock.Config { return plainConfig(url, "group") }

func quorumConfig(url string, _ int) stock.Config {
	config := plainConfig(url, "group")
	config.Queue.Arguments = quorum()
	return config
}

// sweptFault is a row of the sweep. It has a cell for each of its kinds of client on each version of RabbitMQ.
type sweptFault struct {
	name   string
	kinds  []clientKind
	strike func(*site)
}

func linkAndQueueFaults() []sweptFault {
	return []sweptFault{
		{"publisher/full queue", only(ownShards, hashedShards, classicQueue, pooled, transactional, pooledTransactional), publishToAFullQueue},
		{"publisher/full quorum queue of another config", only(classicQueue, transactional), publishToAForeignFullQueue},
		{"publisher/slow link", allPublishers, publishOverASlowLink},
		{"publisher/link too slow for the timeout", allPublishers, publishBeyondTheTimeout},
		{"publisher/freeze in a large message", allPublishers, freezeInALargeMessage},
		{"publisher/freeze at a publish", allPublishers, freezePublisherAt(basicPublish)},
		{"publisher/freeze at a declaration", allPublishers, freezePublisherAt(exchangeDeclare)},
		{"publisher/freeze at a new channel", allPublishers, freezePublisherAt(channelOpen)},
		{"publisher/freeze at a commit", only(transactional, pooledTransactional), freezePublisherAt(txCommit)},
		{"publisher/freeze at a login", allPublishers, freezePublishersLogin},
		{"publisher/freeze before Close", allPublishers, closeFrozenPublisher},
		{"publisher/no write on the topic", allPublishers, denyPublisher(without("write", "TOPIC"))},
		{"publisher/no access to the virtual host", allPublishers, denyPublisher(withoutVirtualHost)},
		{"publisher/new logins fail", allPublishers, lockOutPublisher(withoutPassword)},
		{"publisher/proxy accepts and closes", allPublishers, lockOutPublisher(withClosingProxy)},

		{"subscriber/slow link", allSubscribers, readOverASlowLink},
		{"subscriber/slow link while rerouting", only(ownShards), rerouteOverASlowLink},
		{"subscriber/freeze in rerouting", only(ownShards), freezeInRerouting},
		{"subscriber/freeze in rerouting before Close", only(ownShards), closeFrozenRerouting},
		{"subscriber/freeze at an ack", allSubscribers, freezeAtAnAck},
		{"subscriber/freeze at a heartbeat", allSharded, freezeReconnectAt(basicPublish)},
		{"subscriber/freeze at a login", allSubscribers, freezeReconnectAt(connectionOpen)},
		{"subscriber/freeze at a declaration", allSubscribers, freezeReconnectAt(queueDeclare)},
		{"subscriber/freeze at a new consumer", allSubscribers, freezeReconnectAt(basicQos)},
		{"subscriber/freeze at a restored queue's binding", allSubscribers, freezeAtARestoredBinding},
		{"subscriber/freeze before Close", allSubscribers, closeFrozenSubscriber},
		{"subscriber/no access to the virtual host", allSubscribers, denyReconnect(withoutVirtualHost)},
		{"subscriber/new logins fail", allSubscribers, lockOutSubscriber(withoutPassword, "username or password")},
		{"subscriber/proxy accepts and closes", allSubscribers, lockOutSubscriber(withClosingProxy, "Connection lost|not connected")},
		{"subscriber/no routing key on the group's exchange", only(ownShards), denyReconnect(withoutRoutingKeys)},
		{"subscriber/no write on the number of shards", only(hashedShards), denyStart(without("write", `TOPIC\.group has .*`))},
	}
}

// permissionFaults withdraws each permission of a subscriber that docs/brokers/rabbitmq.md and WithConsistentHash list.
func permissionFaults() (faults []sweptFault) {
	const shard, unrouted = ".group.000", ".group.unrouted"
	for _, resource := range []struct {
		name, pattern, permissions string
		kinds                      []clientKind
		restored                   string // a queue whose restoration needs the permissions, or ""
	}{
		{"the topic", `TOPIC`, "configure read", allSubscribers, shard},
		{"the queues", `TOPIC\.group\.\d+`, "configure write read", allSubscribers, shard},
		{"the group's exchange", `TOPIC\.group`, "configure write read", allSharded, shard},
		{"the unrouted queue", `TOPIC\.group\.unrouted(\.\d+)?`, "configure write read", only(ownShards), unrouted},
		{"the bypass", `TOPIC\.group\.unrouted\.m`, "configure write read", only(ownShards), unrouted},
		{"the heartbeats' queues", `TOPIC\.group\.m\..*`, "configure write read", allSharded, ""},
		{"the heartbeats' exchange", `TOPIC\.group\.m`, "configure write read", only(hashedShards), ""},
	} {
		for permission := range strings.FieldsSeq(resource.permissions) {
			name, deny := fmt.Sprintf("subscriber/no %s on %s", permission, resource.name), without(permission, resource.pattern)
			faults = append(faults, sweptFault{name + " at the start", resource.kinds, denyStart(deny)})
			faults = append(faults, sweptFault{name + " at a reconnect", resource.kinds, denyReconnect(deny)})
			if resource.restored != "" {
				faults = append(faults, sweptFault{name + " at a restoration", resource.kinds, denyRestoration(deny, resource.restored)})
			}
		}
	}
	return faults
}

// shortCells run in the short form too, on both versions.
var shortCells = []string{
	"publisher/full queue/transactions",
	"publisher/freeze in a large message/shards",
	"publisher/freeze at a commit/pool with transactions",
	"publisher/no write on the topic/pool",
	"subscriber/slow link/shards",
	"subscriber/freeze in rerouting/shards",
	"subscriber/freeze in rerouting before Close/shards",
	"subscriber/no read on the topic at a restoration/classic queue",
	"subscriber/no write on the unrouted queue at a restoration/shards",
	"subscriber/no read on the queues at a reconnect/consistent hash",
}

var (
	refusedPool       = brokers.Limit{Promise: brokers.PublishingResumes, Link: "amqpshard.NewWatermillPublisher"}
	unreportedRefusal = brokers.Limit{Promise: brokers.ConfirmedIsStored, Link: "docs/brokers/watermill.md#watermill-amqp"}
)

var statedLimits = map[string]brokers.Limit{
	"amqp/publisher/full queue/pool":                                   refusedPool,
	"amqp/publisher/full quorum queue of another config/transactions":  unreportedRefusal,
	"amqp4/publisher/full quorum queue of another config/transactions": unreportedRefusal,
}

func TestBrokerSweep(t *testing.T) {
	t.Parallel()
	var cells []brokers.Cell
	unknown := slices.Clone(shortCells)
	urls := map[services.Name]string{}
	servers := []services.Name{services.AMQP, services.AMQP4}
	for _, server := range servers {
		urls[server] = connect(t, services.Value(t, server)).newVirtualHost().url
	}
	for _, fault := range append(linkAndQueueFaults(), permissionFaults()...) {
		for _, kind := range fault.kinds {
			name := fault.name + "/" + kind.name
			unknown = slices.DeleteFunc(unknown, func(short string) bool { return short == name })
			for _, server := range servers {
				cell := brokers.Cell{Name: string(server) + "/" + name, IsShort: slices.Contains(shortCells, name)}
				cell.Limit = statedLimits[cell.Name]
				cell.Strike = func(trial *brokers.Trial) { fault.strike(newSite(trial, urls[server], kind)) }
				cells = append(cells, cell)
			}
		}
	}
	if len(unknown) > 0 {
		t.Fatalf("the short form names cells that do not exist: %q", unknown)
	}
	t.Logf("the long form has %d cells", len(cells))
	brokers.Sweep(t, 32, cells)
}
