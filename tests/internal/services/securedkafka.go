package services

import (
	"slices"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/tlstest"
)

// SecuredKafka enforces ACLs, and has a second listener with SCRAM-SHA-512 over TLS, whose address is its second
// variable. The certificate is that of [tlstest.PEM]. Clients of the first listener may do everything, such as creating
// users. [NewInstance] alone starts it.
const SecuredKafka Name = "kafka-secured"

func securedKafka() *definition {
	def := *definitions[slices.IndexFunc(definitions, func(d *definition) bool { return d.name == Kafka })]
	def.name, def.ports = SecuredKafka, 3
	def.extras = []extra{{"TEST_KAFKA_SECURED_BROKERS", address("127.0.0.1:%d", 2)}}
	def.files = func(in *Instance) map[string]string {
		certificate, key := tlstest.PEM()
		files := kafkaFiles(in)
		// Kafka 2.8 takes a key without a password only from the settings, not from a file.
		inline := strings.NewReplacer("\n", `\n`)
		listeners := "listeners=SASL_SSL://127.0.0.1:" + in.port(2) + ","
		files["server.properties"] = strings.ReplaceAll(files["server.properties"], "listeners=", listeners) + strings.Join([]string{
			"listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL_SSL:SASL_SSL",
			"ssl.keystore.type=PEM",
			"ssl.keystore.key=" + inline.Replace(string(key)),
			"ssl.keystore.certificate.chain=" + inline.Replace(string(certificate)),
			"sasl.enabled.mechanisms=SCRAM-SHA-512",
			"listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;",
			"authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
			"super.users=User:ANONYMOUS",
			"offsets.topic.num.partitions=1",
			"",
		}, "\n")
		return files
	}
	return &def
}
