package kafka_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

func TestPublisherRecoversWhenPermissionIsGranted(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		transactionalID string
		request         kmsg.Key
		refusal         *kerr.Error
	}{
		"producer id":          {"", kmsg.InitProducerID, kerr.ClusterAuthorizationFailed},
		"topic":                {"", kmsg.Produce, kerr.TopicAuthorizationFailed},
		"transactional id":     {"id", kmsg.InitProducerID, kerr.TransactionalIDAuthorizationFailed},
		"topic in transaction": {"id", kmsg.Produce, kerr.TopicAuthorizationFailed},
		"commit":               {"id", kmsg.EndTxn, kerr.TransactionalIDAuthorizationFailed},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster := fake(t)
			config := configFor(cluster.ListenAddrs())
			config.TransactionalID = test.transactionalID
			pub := publisher(t, config)
			denied := cluster.Fault(kfake.Fault{Keys: []kmsg.Key{test.request}, Err: test.refusal, Count: -1})
			for range 2 {
				require.ErrorIs(t, pub.Publish("orders", event("a", "denied")), test.refusal)
			}
			denied.Remove()
			require.NoError(t, pub.Publish("orders", event("a", "granted")))
			require.Equal(t, []string{"granted"}, payloads(take(t, subscribe(t, config, "orders"), 1)))
		})
	}
}

func TestPublisherRecoversFromAnExpiredTransactionalID(t *testing.T) {
	t.Parallel()
	cluster := fake(t)
	config := configFor(cluster.ListenAddrs())
	config.TransactionalID = "id"
	pub := publisher(t, config)
	require.NoError(t, pub.Publish("orders", event("a", "1")))
	atProduce := cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Produce}, Err: kerr.InvalidProducerIDMapping})
	atEnd := cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.EndTxn}, Err: kerr.InvalidProducerIDMapping})
	require.NoError(t, pub.Publish("orders", event("a", "2")))
	require.NoError(t, pub.Publish("orders", event("a", "3")))
	require.Positive(t, atProduce.Hits(), "no record was refused")
	require.Positive(t, atEnd.Hits(), "no end of a transaction was refused")
	require.Equal(t, []string{"1", "2", "3"}, payloads(take(t, subscribe(t, config, "orders"), 3)))
}

func TestSubscriberRecoversWhenGroupPermissionIsGranted(t *testing.T) {
	t.Parallel()
	cluster := fake(t)
	config := configFor(cluster.ListenAddrs())
	require.NoError(t, publisher(t, config).Publish("orders", event("a", "1")))
	denied := cluster.Fault(kfake.Fault{Group: config.Group, Err: kerr.GroupAuthorizationFailed, Count: -1})
	sub := subscriber(t, config)
	r := brokers.ReadAhead(t, sub, "orders", brokers.DefaultWindow)
	require.Eventually(t, func() bool {
		return strings.Contains(fmt.Sprint(sub.Ready(t.Context())), kerr.GroupAuthorizationFailed.Message)
	}, patience, 10*time.Millisecond)
	denied.Remove()
	r.WantPayloadsFromTo(1, 1)
	require.Eventually(t, func() bool { return sub.Ready(t.Context()) == nil }, patience, 10*time.Millisecond)
}

// The ACLs are those of docs/brokers/kafka.md.
func TestLeastPermissions(t *testing.T) {
	t.Parallel()
	allow := func(operation kmsg.ACLOperation, resource kmsg.ACLResourceType, name string) kfake.ACL {
		return kfake.ACL{
			Resource: resource, Name: name, Pattern: kmsg.ACLResourcePatternTypeLiteral, Operation: operation, Allow: true,
		}
	}
	cluster := fake(t, kfake.EnableSASL(), kfake.EnableACLs(), kfake.SeedTopics(4, "orders"),
		kfake.User("PLAIN", "writer", "test", allow(kmsg.ACLOperationWrite, kmsg.ACLResourceTypeTopic, "orders")),
		kfake.User("PLAIN", "reader", "test", allow(kmsg.ACLOperationRead, kmsg.ACLResourceTypeTopic, "orders"),
			allow(kmsg.ACLOperationRead, kmsg.ACLResourceTypeGroup, "stock")))
	as := func(user string) kafkashard.Config {
		config := configFor(cluster.ListenAddrs())
		config.Group = "stock"
		config.Options = append(config.Options, kgo.SASL(plain.Auth{User: user, Pass: "test"}.AsMechanism()))
		return config
	}
	require.NoError(t, publisher(t, as("writer")).Publish("orders", event("a", "1")))
	r := brokers.ReadAhead(t, subscriber(t, as("reader")), "orders", brokers.DefaultWindow)
	r.WantPayloadsFromTo(1, 1)
	require.Empty(t, r.Warnings())
}
