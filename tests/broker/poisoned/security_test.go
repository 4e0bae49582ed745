package poisoned_test

import (
	"net/url"
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/tlstest"
)

const password = "p@ss/w:rd"

func TestCommandReachesARabbitMQClusterOverTLS(t *testing.T) {
	on(t, []setUp{shardsOn4}, func(r *rig) {
		r.createAndPoison1234()
		encryption, params := tlstest.Mutual(r)
		down := proxy.New(r, r.host())
		down.Refuse(true)
		address := testdb.Must(url.Parse(r.user(`.*`, `.*`, `.*`)))(r)
		address.Scheme, address.Host = "amqps", down.Address+","+tlstest.Terminate(r, encryption, r.host())
		r.checkSecured(*address, params)
	})
}

func TestCommandUsesSCRAMOverTLSWithTheManualsKafkaPermissions(t *testing.T) {
	t.Parallel()
	services.Value(t, services.Kafka) // Start a second Kafka only where the tests run with one.
	server := services.NewInstance(t, services.SecuredKafka)
	r := (&rig{TB: t, setUp: kafka, topic: "orders"}).service("stock", "kafka://"+server.Value())
	r.createAndPoison1234()
	grant := r.kafkaUser("repair")
	_, params := tlstest.Mutual(t)
	params.Set("tls", "true")
	params.Set("auth_mechanism", "scram-sha-512")
	address := url.URL{
		Scheme: "kafka", User: url.UserPassword("repair", password), Host: server.Variables()[1].Value, RawQuery: params.Encode(),
	}
	refusal := func() string { return r.poisonedFails("requeue", "--all", "--yes", "--url", address.String()) }

	grant(sarama.AclOperationWrite, sarama.AclResourceTopic, r.topic)
	require.Contains(t, refusal(), "TOPIC_AUTHORIZATION_FAILED")
	grant(sarama.AclOperationRead, sarama.AclResourceTopic, r.poisonTopic)
	grant(sarama.AclOperationDescribe, sarama.AclResourceGroup, "*")
	require.Contains(t, refusal(), "will not say whether it is compacted")
	grant(sarama.AclOperationDescribeConfigs, sarama.AclResourceTopic, r.topic)
	grant(sarama.AclOperationDescribeConfigs, sarama.AclResourceTopic, r.poisonTopic)
	require.Contains(t, refusal(), "will not say who reads it")
	grant(sarama.AclOperationDescribe, sarama.AclResourceCluster, "kafka-cluster")
	require.Contains(t, refusal(), "GROUP_AUTHORIZATION_FAILED")
	grant(sarama.AclOperationRead, sarama.AclResourceGroup, r.group+".poisoned")

	// A mechanism that no URL names, such as IAM or OAuth, is set in this way.
	anonymous := address
	anonymous.User, anonymous.RawQuery = nil, strings.Replace(address.RawQuery, "auth_mechanism=scram-sha-512&", "", 1)
	fromGo := broker.Config{Group: r.group, Kafka: func(c *kafkashard.Config) {
		c.Options = append(c.Options, kgo.SASL(scram.Auth{User: "repair", Pass: password}.AsSha512Mechanism()))
	}}
	queue := testdb.Must(broker.NewPoisonQueue(anonymous.String(), fromGo, r.poisonTopic, broker.PoisonOptions{}))(t)
	require.Equal(t, 1, testdb.Must(queue.Requeue(t.Context(), withUUID("1"), broker.RepairOptions{}))(t))
	r.checkSecured(address, params)
}

// kafkaUser creates a user who logs in with SCRAM and password, and returns a function that grants it a permission.
func (r *rig) kafkaUser(user string) (grant func(sarama.AclOperation, sarama.AclResourceType, string)) {
	admin := r.admin()
	testdb.Must(admin.UpsertUserScramCredentials([]sarama.AlterUserScramCredentialsUpsert{{
		Name: user, Mechanism: sarama.SCRAM_MECHANISM_SHA_512, Iterations: 4096, Salt: []byte("salt"), Password: []byte(password),
	}}))(r)
	return func(operation sarama.AclOperation, kind sarama.AclResourceType, name string) {
		require.NoError(r, admin.CreateACLs([]*sarama.ResourceAcls{{
			Resource: sarama.Resource{ResourceType: kind, ResourceName: name, ResourcePatternType: sarama.AclPatternLiteral},
			Acls:     []*sarama.Acl{{Principal: "User:" + user, Host: "*", Operation: operation, PermissionType: sarama.AclPermissionAllow}},
		}}))
		r.await("the ACL", func() bool {
			return len(testdb.Must(admin.ListAcls(sarama.AclFilter{
				Principal: new("User:" + user), ResourceType: kind, ResourceName: &name, ResourcePatternTypeFilter: sarama.AclPatternLiteral,
				Operation: operation, PermissionType: sarama.AclPermissionAllow,
			}))(r)) > 0
		})
	}
}

// checkSecured requeues the four dead letters, and checks that a wrong password or an untrusted server fails.
func (r *rig) checkSecured(address url.URL, params url.Values) {
	address.RawQuery = params.Encode()
	require.NotContains(r, r.runPoisonedCommand("requeue", "--all", "--yes", "--url", address.String()), "rd@")
	require.Equal(r, "1234", r.joinedUUIDs(r.topic))

	mistyped := address
	mistyped.User = url.UserPassword(address.User.Username(), "mistyped")
	require.NotContains(r, r.poisonedFails("list", "--url", mistyped.String()), "mistyped")

	params.Del("cacertfile")
	address.RawQuery = params.Encode()
	require.Contains(r, r.poisonedFails("list", "--url", address.String()), "certificate")
}
