package services

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/IBM/sarama"
)

// KafkaRowVariable is not empty in the matrix's rows for Kafka.
const KafkaRowVariable = "TEST_KAFKA_ROW"

// InKafkaRow reports whether the test runs in one of the matrix's rows for Kafka.
func InKafkaRow() bool { return os.Getenv(KafkaRowVariable) != "" }

// SkipFakeInKafkaRow skips a test on kfake in the rows for Kafka, where it would only repeat make test-all.
func SkipFakeInKafkaRow(t testing.TB) {
	t.Helper()
	if InKafkaRow() {
		t.Skip("the test runs on kfake, whatever the row's version")
	}
}

// NeedKafka4 skips a test for the given reason if the shared broker is older than 4.0.
func NeedKafka4(t testing.TB, reason string) {
	t.Helper()
	address, _, _ := strings.Cut(Value(t, Kafka), ",")
	broker := sarama.NewBroker(address)
	if err := broker.Open(sarama.NewConfig()); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = broker.Close() }()
	response, err := broker.ApiVersions(&sarama.ApiVersionsRequest{})
	if err != nil {
		t.Fatal(err)
	}
	// Brokers do not tell their release. Version 5 of the request EndTxn came with 4.0.
	const endTxn = 26
	isOf4 := func(key sarama.ApiVersionsResponseKey) bool { return key.ApiKey == endTxn && key.MaxVersion >= 5 }
	if !slices.ContainsFunc(response.ApiKeys, isOf4) {
		t.Skip("before Kafka 4.0, " + reason)
	}
}

// isKafka reports whether n is Kafka, or one of its variants such as [SecuredKafka].
func (n Name) isKafka() bool { return n == Kafka || strings.HasPrefix(string(n), string(Kafka)+"-") }

// kafkaRelease returns the Maven version of an instance's jars.
func (def *definition) kafkaRelease() string { return cmp.Or(def.version, kafkaVersion) }

// chooseKafka adapts a definition to its chosen version. Releases before 3.9 lack the dynamic quorum of controllers that
// kafkaFiles sets up. They run with ZooKeeper, and cannot form a cluster.
func (def *definition) chooseKafka() error {
	var major, minor, patch int
	_, _ = fmt.Sscanf(def.version, "%d.%d.%d", &major, &minor, &patch) // The next line finds any error.
	if def.version != fmt.Sprintf("%d.%d.%d", major, minor, patch) {
		return fmt.Errorf("services: %q: Kafka takes a full version, as in kafka@3.9.1", def.id())
	}
	def.software.fetch = fetchKafka(def.version)
	def.hasZooKeeper = major < 3 || major == 3 && minor < 9
	if !def.hasZooKeeper {
		return nil
	}
	files := def.files
	def.init = nil
	def.files = func(in *Instance) map[string]string {
		all := files(in)
		all["server.properties"], all["Both.java"] = onZooKeeper(all["server.properties"], in.port(1)), zooKeeperAndKafka
		return all
	}
	def.command = func(in *Instance) []string {
		return kafkaJava(in, in.path("Both.java"), in.port(1), in.path("data/zookeeper"), in.path("server.properties"))
	}
	return nil
}

// onZooKeeper replaces the settings for KRaft. ZooKeeper gets the controller's port.
func onZooKeeper(properties, port string) string {
	properties = strings.NewReplacer(
		",CONTROLLER://127.0.0.1:"+port, "",
		"node.id=", "broker.id=",
		"org.apache.kafka.metadata.authorizer.StandardAuthorizer", "kafka.security.authorizer.AclAuthorizer",
	).Replace(properties)
	lines := slices.DeleteFunc(strings.Split(properties, "\n"), func(line string) bool {
		return strings.HasPrefix(line, "process.roles") || strings.HasPrefix(line, "controller.")
	})
	for i, line := range lines {
		if strings.HasPrefix(line, "log.dirs=") {
			lines[i] += "/kafka" // Kafka refuses other folders beside its own.
		}
	}
	return strings.Join(lines, "\n") + "zookeeper.connect=127.0.0.1:" + port + "\n"
}

// zooKeeperAndKafka runs both in one process, so that an instance is killed and paused as a whole.
const zooKeeperAndKafka = `
import java.io.File;
import java.net.InetSocketAddress;
import org.apache.zookeeper.server.*;

public class Both {
  public static void main(String[] args) throws Exception {
    System.setProperty("zookeeper.forceSync", "no");
    var server = new ZooKeeperServer(new File(args[1]), new File(args[1]), 2000);
    var listener = ServerCnxnFactory.createFactory(new InetSocketAddress("127.0.0.1", Integer.parseInt(args[0])), 0);
    listener.startup(server);
    // A killed broker's session would keep its successor from registering.
    for (long session : server.getZKDatabase().getSessions()) server.closeSession(session);
    while (!server.getZKDatabase().getSessions().isEmpty()) Thread.sleep(10);
    kafka.Kafka.main(new String[] {args[2]});
  }
}
`
