package broker_test

import (
	"net/url"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/tlstest"
)

// A check that the brokers refuse would look like a leader that does not respond. RabbitMQ's permissions are tested by
// TestIdleForeignConsumerOfAShardIsAStallUntilItCloses.
func TestKafkaChecksNeedOnlyReadOnTheTopicAndTheGroup(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	cluster := services.NewInstance(t, services.SecuredKafka)
	settings := sarama.NewConfig()
	settings.Version = sarama.V2_8_0_0
	admin := brokers.Open(sarama.NewClusterAdmin([]string{cluster.Value()}, settings))(t)
	testdb.Must(admin.UpsertUserScramCredentials([]sarama.AlterUserScramCredentialsUpsert{{
		Name: "stock", Mechanism: sarama.SCRAM_MECHANISM_SHA_512, Iterations: 4096, Salt: []byte("salt"), Password: []byte("test"),
	}}))(t)
	_, params := tlstest.Mutual(t)
	params.Set("tls", "true")
	params.Set("auth_mechanism", "scram-sha-512")
	address := url.URL{
		Scheme: "kafka", User: url.UserPassword("stock", "test"), Host: cluster.Variables()[1].Value, RawQuery: params.Encode(),
	}

	withEachClient(t, func(t *testing.T, watermill bool) {
		s := newSiteWithoutCleanup(t, server{url: "kafka://" + cluster.Value(), watermill: watermill}).declare()
		for kind, name := range map[sarama.AclResourceType]string{sarama.AclResourceTopic: s.topic, sarama.AclResourceGroup: s.config.Group} {
			require.NoError(t, admin.CreateACLs([]*sarama.ResourceAcls{{
				Resource: sarama.Resource{ResourceType: kind, ResourceName: name, ResourcePatternType: sarama.AclPatternLiteral},
				Acls: []*sarama.Acl{{
					Principal: "User:stock", Host: "*", Operation: sarama.AclOperationRead, PermissionType: sarama.AclPermissionAllow,
				}},
			}}))
			s.await("the ACL", func() bool {
				return len(testdb.Must(admin.ListAcls(sarama.AclFilter{
					ResourceType: kind, ResourceName: &name, ResourcePatternTypeFilter: sarama.AclPatternLiteral,
					Operation: sarama.AclOperationRead, PermissionType: sarama.AclPermissionAllow,
				}))(t)) > 0
			})
		}
		s.serviceURL = address.String()
		// The publisher of broker.Open is not under test. Sarama's idempotent one needs Write even to connect.
		s.config.WatermillKafka = func(c *sarama.Config) { c.Producer.Idempotent = false }
		in := s.start()
		s.awaitShards(2, in)
		s.publish(20)
		s.awaitReceived(20)
		time.Sleep(stallTime)
		s.requireNoStallOrLossReported(in)
		require.Empty(t, s.log.Errors())

		require.NoError(t, admin.DeleteTopic(s.topic))
		s.await("the loss", func() bool {
			_ = admin.CreateTopic(s.topic, &sarama.TopicDetail{NumPartitions: 2, ReplicationFactor: 1}, false) // until it is gone
			return in.hasLoss()
		})
	})
}
