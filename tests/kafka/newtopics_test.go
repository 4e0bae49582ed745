package kafka_test

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const week = "604800000"

// newService is a service that opens its clients with broker.Open, and has a topic and a poison topic of its own.
type newService struct {
	*testing.T
	addresses     []string
	config        broker.Config
	topic, poison string
	log           *logs.Recorder
}

func withNewServices(t *testing.T, test func(s *newService)) {
	t.Parallel()
	for _, kind := range bothClients {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			test(newServiceOf(t, kind))
		})
	}
}

func newServiceOf(t *testing.T, kind clientKind) *newService {
	s := &newService{T: t, topic: unique("orders"), poison: unique("poison"), log: logs.NewRecorder()}
	s.config = broker.Config{
		Group: "stock", Shards: 3, Key: ordering.FromMetadata("entity"), WatermillClients: kind == onSarama,
		Topics: map[string][]string{s.topic: {"stock"}},
	}
	return s
}

func (s *newService) onRealBroker() { s.addresses = config(s).Brokers }

// start opens the clients, and returns the error of NewFailureHandling.
func (s *newService) start() error {
	pub, sub := openBroker(s.T, s.addresses, s.config, s.log)
	_, err := middleware.NewFailureHandling(nil, pub, sub, s.poison)
	return err
}

// inAnotherProcess hides from the library which topics this process has created, by another list of the same addresses.
func (s *newService) inAnotherProcess() { s.addresses = append(s.addresses, s.addresses[0]) }

func (s *newService) admin() sarama.ClusterAdmin { return clusterAdmin(s, configFor(s.addresses)) }

func (s *newService) createPoisonTopic(settings map[string]*string) {
	detail := &sarama.TopicDetail{NumPartitions: 1, ReplicationFactor: 1, ConfigEntries: settings}
	require.NoError(s, s.admin().CreateTopic(s.poison, detail, false))
	brokers.AwaitLeaders(s, s.addresses, s.poison)
}

// wantSetting waits, because a broker applies a change after the controller has confirmed it.
func (s *newService) wantSetting(topic, name, value string) {
	s.Helper()
	admin, resources := s.admin(), []*sarama.ConfigResource{{Type: sarama.TopicResource, Name: topic}}
	wait.Until(s, fmt.Sprintf("%s=%s on %s", name, value, topic), func() bool {
		results, err := admin.DescribeConfigs(resources, sarama.DescribeConfigsOptions{})
		return err == nil && slices.ContainsFunc(results[0].Configs, func(entry sarama.ConfigEntry) bool {
			return entry.Name == name && entry.Value == value
		})
	})
}

// follow makes the changes of the command in a refusal.
func (s *newService) follow(refusal error) {
	s.Helper()
	command := regexp.MustCompile(`--entity-type topics --entity-name (\S+) --add-config (\S+)$`).FindStringSubmatch(refusal.Error())
	require.NotNil(s, command, refusal)
	for change := range strings.SplitSeq(command[2], ",") {
		name, value, _ := strings.Cut(change, "=")
		entries := map[string]sarama.IncrementalAlterConfigsEntry{name: {Value: &value}}
		require.NoError(s, s.admin().IncrementalAlterConfig(sarama.TopicResource, command[1], entries, false))
		s.wantSetting(command[1], name, value)
	}
}

func (s *newService) warnings() (text string) {
	for _, entry := range s.log.Errors() {
		text += fmt.Sprintln(entry.Err)
	}
	return text
}

// provider describes an imitated cluster. Kfake alone has neither policies nor a default.replication.factor.
type provider struct {
	running, stopped int   // Kafka also places replicas on a stopped broker.
	replicas         int16 // the default; 1 if 0
	inSync           string
	hidesDefaults    bool                          // The service has the permission Create, but not DescribeConfigs.
	refuses          func(name, value string) bool // It may be nil.
	deniesAlter      bool
}

// on starts the cluster for a service, and returns the requests with which topics have been created.
func (p provider) on(s *newService) (created func(topic string) kmsg.CreateTopicsRequestTopic) {
	services.SkipFakeInKafkaRow(s.T)
	cluster := testdb.Must(kfake.NewCluster(kfake.NumBrokers(p.running)))(s)
	s.Cleanup(cluster.Close)
	s.addresses = cluster.ListenAddrs()
	var mu sync.Mutex
	requests := map[string]kmsg.CreateTopicsRequestTopic{}
	cluster.ControlKey(kmsg.CreateTopics.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		cluster.KeepControl()
		request := r.(*kmsg.CreateTopicsRequest)
		topic, result := &request.Topics[0], kmsg.NewCreateTopicsResponseTopic()
		if result.Topic = topic.Topic; topic.ReplicationFactor == -1 {
			topic.ReplicationFactor = cmp.Or(p.replicas, 1)
		}
		isRefused := func(c kmsg.CreateTopicsRequestTopicConfig) bool {
			return p.refuses != nil && p.refuses(c.Name, *c.Value)
		}
		switch {
		case slices.ContainsFunc(topic.Configs, isRefused):
			result.ErrorCode = kerr.PolicyViolation.Code
		case int(topic.ReplicationFactor) > p.running+p.stopped:
			result.ErrorCode = kerr.InvalidReplicationFactor.Code
		case !request.ValidateOnly:
			mu.Lock()
			defer mu.Unlock()
			requests[topic.Topic] = *topic
			topic.ReplicationFactor = min(topic.ReplicationFactor, int16(p.running))
			return nil, nil, false
		case !p.hidesDefaults:
			result.ReplicationFactor = topic.ReplicationFactor
			result.Configs = []kmsg.CreateTopicsResponseTopicConfig{{Name: "min.insync.replicas", Value: new(cmp.Or(p.inSync, "1"))}}
		}
		return &kmsg.CreateTopicsResponse{Version: request.Version, Topics: []kmsg.CreateTopicsResponseTopic{result}}, nil, true
	})
	if p.deniesAlter || p.refuses != nil {
		cluster.ControlKey(kmsg.IncrementalAlterConfigs.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			cluster.KeepControl()
			name := r.(*kmsg.IncrementalAlterConfigsRequest).Resources[0].ResourceName
			return &kmsg.IncrementalAlterConfigsResponse{Version: r.GetVersion(), Resources: []kmsg.IncrementalAlterConfigsResponseResource{
				{ResourceName: name, ErrorCode: kerr.TopicAuthorizationFailed.Code},
			}}, nil, true
		})
	}
	return func(topic string) kmsg.CreateTopicsRequestTopic {
		mu.Lock()
		defer mu.Unlock()
		return requests[topic]
	}
}

func settingIn(request kmsg.CreateTopicsRequestTopic, name string) string {
	for _, setting := range request.Configs {
		if setting.Name == name {
			return *setting.Value
		}
	}
	return ""
}

func TestNewTopicsGetThreeReplicasUnlessTheBrokersWereGivenOthers(t *testing.T) {
	t.Parallel()
	fixesInSync := func(name, _ string) bool { return name == "min.insync.replicas" }
	for name, c := range map[string]struct {
		provider
		wantReplicas int16
		wantInSync   string // as the topic's own setting
	}{
		"Kafka's defaults":             {provider{running: 3}, 3, "2"},
		"a broker is down":             {provider{running: 2, stopped: 1}, 3, "2"},
		"hidden defaults":              {provider{running: 3, hidesDefaults: true}, 3, "2"},
		"three replicas, one in sync":  {provider{running: 3, replicas: 3}, 3, "2"},
		"a provider fixes the in-sync": {provider{running: 3, refuses: fixesInSync}, 3, ""},
		"stricter defaults":            {provider{running: 5, replicas: 5, inSync: "3"}, 5, ""},
		"hidden stricter defaults":     {provider{running: 5, replicas: 5, inSync: "3", hidesDefaults: true}, 5, ""},
		"two brokers":                  {provider{running: 2}, 2, ""},
		"one broker":                   {provider{running: 1}, 1, ""},
	} {
		t.Run(name, func(t *testing.T) {
			withNewServices(t, func(s *newService) {
				created := c.on(s)
				require.NoError(s, s.start())
				for _, topic := range []string{s.topic, s.poison} {
					require.Equal(s, c.wantReplicas, created(topic).ReplicationFactor, topic)
					require.Equal(s, c.wantInSync, settingIn(created(topic), "min.insync.replicas"), topic)
				}
				require.Equal(s, "-1", settingIn(created(s.poison), "retention.ms"))
				require.Empty(s, settingIn(created(s.topic), "retention.ms"))
			})
		})
	}
}

func TestPoisonTopicThatConfigTopicsCreatesKeepsItsDeadLetters(t *testing.T) {
	withNewServices(t, func(s *newService) {
		s.onRealBroker()
		s.config.Topics[s.poison] = []string{"stock"}
		require.NoError(s, s.start())
		s.wantSetting(s.poison, "retention.ms", "-1")
		s.wantSetting(s.topic, "retention.ms", week)
		s.inAnotherProcess()
		require.NoError(s, s.start())
		require.Empty(s, s.warnings())
	})
}

func TestServiceThatMayNotAlterThePoisonTopicOfItsConfigTopicsStartsOnce(t *testing.T) {
	withNewServices(t, func(s *newService) {
		provider{running: 1, deniesAlter: true}.on(s)
		s.config.Topics[s.poison] = []string{"stock"}
		require.NoError(s, s.start())
		require.Contains(s, s.warnings(), "The next start fails, unless you set the topic's own retention.ms")
		s.inAnotherProcess()
		require.ErrorIs(s, s.start(), ordering.ErrInvalidOption)
	})
}

func TestPoisonTopicThatDeletesDeadLettersIsRefusedUntilTheAdviceIsFollowed(t *testing.T) {
	t.Parallel()
	for name, settings := range map[string]map[string]*string{
		"it inherits a week": nil,
		"it is compacted":    {"cleanup.policy": new("compact"), "retention.ms": new("-1")},
		"both":               {"cleanup.policy": new("compact,delete")},
	} {
		t.Run(name, func(t *testing.T) {
			withNewServices(t, func(s *newService) {
				s.onRealBroker()
				s.createPoisonTopic(settings)
				refusal := s.start()
				require.ErrorIs(s, refusal, ordering.ErrInvalidOption)
				require.ErrorIs(s, s.start(), ordering.ErrInvalidOption, "the library has altered another owner's topic")
				s.follow(refusal)
				require.NoError(s, s.start())
			})
		})
	}
}

func TestPoisonTopicKeepsARetentionThatItsOwnerHasChosen(t *testing.T) {
	withNewServices(t, func(s *newService) {
		s.onRealBroker()
		s.createPoisonTopic(map[string]*string{"retention.ms": new(week)})
		require.NoError(s, s.start())
		s.wantSetting(s.poison, "retention.ms", week)
		require.Empty(s, s.warnings())
	})
}

func TestServiceStartsAndRestartsWhereAProviderAllowsNoRetention(t *testing.T) {
	withNewServices(t, func(s *newService) {
		created := provider{running: 3, replicas: 3, refuses: func(string, string) bool { return true }}.on(s)
		require.NoError(s, s.start())
		s.inAnotherProcess()
		require.NoError(s, s.start())
		require.Equal(s, 2, strings.Count(s.warnings(), "the brokers do not let a topic choose its retention"))
		require.Empty(s, created(s.poison+".trial").Topic)
	})
}

func TestPoisonTopicNeedsALimitOfItsOwnWhereAProviderAllowsNoLastingTopic(t *testing.T) {
	withNewServices(t, func(s *newService) {
		provider{running: 1, refuses: func(_, value string) bool { return value == "-1" }}.on(s)
		require.NoError(s, s.start())
		require.Contains(s, s.warnings(), "The next start fails")
		s.inAnotherProcess()
		require.ErrorContains(s, s.start(), "a limit that you and the brokers accept")

		s.poison = unique("poison")
		s.createPoisonTopic(map[string]*string{"retention.ms": new(week)})
		require.NoError(s, s.start())
	})
}

// That is the Version of watermill-kafka's older defaults, with which Kafka 4 reveals no settings.
func TestPoisonTopicIsCheckedUnderAnOldVersionOfSarama(t *testing.T) {
	t.Parallel()
	s, topic := newServiceOf(t, onSarama), stockConfigs(t, 1)
	s.onRealBroker()
	s.createPoisonTopic(nil)
	topic.settings.Version = sarama.V1_0_0_0
	require.ErrorContains(t, topic.subscriber(t).InitializePoisonTopic(s.poison), "retention.ms=-1")
}

func TestPoisonTopicIsNotCompactedLikeASubscribersOtherTopics(t *testing.T) {
	t.Parallel()
	s, topic := newServiceOf(t, onSarama), stockConfigs(t, 1)
	s.onRealBroker()
	topic.reading.InitializeTopicDetails.ConfigEntries = map[string]*string{"cleanup.policy": new("compact")}
	subscriber := topic.subscriber(t)
	require.NoError(t, subscriber.InitializePoisonTopic(s.poison))
	require.NoError(t, subscriber.SubscribeInitialize(s.topic))
	s.wantSetting(s.poison, "cleanup.policy", "delete")
	s.wantSetting(s.topic, "cleanup.policy", "compact")
}

// Failure handling creates no topic if it is given a nil subscriber.
func TestPoisonTopicThatAPublisherCreatesKeepsItsDeadLetters(t *testing.T) {
	t.Parallel()
	s, letter := newServiceOf(t, franz), event("a", "1")
	s.onRealBroker()
	letter.Metadata[envelope.PoisonedReason], letter.Metadata[envelope.PoisonedTopic] = "failed", s.topic
	require.NoError(t, publisher(t, config(t)).Publish(s.poison, letter))
	s.wantSetting(s.poison, "retention.ms", "-1")
}

// Three real brokers have Kafka's own defaults of one replica. Services create their topics, first with all brokers and
// then without one. Then each broker in turn is killed, and returns with an empty disk.
func TestClusterKeepsTheRecordsOfNewTopicsWhenADiskIsLost(t *testing.T) {
	needCluster(t)
	nodes := services.NewKafkaClusterWithDefaults(t, 3)
	var addresses, topics []string
	for _, node := range nodes {
		addresses = append(addresses, node.Value())
	}
	var publishers []func(payload string)
	startServices := func() {
		for _, kind := range bothClients {
			s := newServiceOf(t, kind)
			s.addresses = addresses
			require.NoError(t, s.start(), kind)
			for _, topic := range []string{s.topic, s.poison} {
				s.wantSetting(topic, "min.insync.replicas", "2")
				pub, _ := openBroker(t, addresses, s.config, nil)
				topics, publishers = append(topics, topic), append(publishers, func(payload string) {
					for entity := range 12 {
						wait.Until(t, "a confirmation", func() bool { return pub.Publish(topic, event(fmt.Sprint(entity), payload)) == nil })
					}
				})
			}
			s.wantSetting(s.poison, "retention.ms", "-1")
		}
	}
	metadata := func() *kmsg.MetadataResponse {
		client := testdb.Must(kgo.NewClient(kgo.SeedBrokers(addresses...)))(t)
		defer client.Close()
		response, _ := kmsg.NewPtrMetadataRequest().RequestWith(t.Context(), client)
		return cmp.Or(response, &kmsg.MetadataResponse{})
	}
	awaitThreeInSync := func() {
		wait.Until(t, "three replicas of each partition to be in sync", func() bool {
			found := metadata().Topics
			return len(found) == len(topics) && !slices.ContainsFunc(found, func(topic kmsg.MetadataResponseTopic) bool {
				return slices.ContainsFunc(topic.Partitions, func(p kmsg.MetadataResponseTopicPartition) bool { return len(p.ISR) != 3 })
			})
		})
	}
	kill := func(node *services.Instance) {
		require.NoError(t, node.Kill())
		wait.Until(t, "the cluster to miss the broker", func() bool { return len(metadata().Brokers) == 2 })
	}

	startServices()
	kill(nodes[0])
	startServices()
	require.NoError(t, nodes[0].Start(t.Context()))
	confirmed := map[string]bool{}
	publish := func(payload string) {
		for i, publish := range publishers {
			publish(payload)
			for entity := range 12 {
				confirmed[fmt.Sprint(topics[i], " ", entity, " ", payload)] = true
			}
		}
	}
	for i, node := range nodes {
		awaitThreeInSync()
		publish(fmt.Sprint("before ", i))
		kill(node)
		publish(fmt.Sprint("without ", i))
		require.NoError(t, node.EmptyDisk())
		require.NoError(t, node.Start(t.Context()))
	}
	awaitThreeInSync()

	reader := testdb.Must(kgo.NewClient(kgo.SeedBrokers(addresses...), kgo.ConsumeTopics(topics...)))(t)
	defer reader.Close()
	ctx, cancel := context.WithTimeout(t.Context(), wait.Limit())
	defer cancel()
	t.Logf("%d records of %d topics were confirmed", len(confirmed), len(topics))
	for len(confirmed) > 0 && ctx.Err() == nil {
		reader.PollFetches(ctx).EachRecord(func(r *kgo.Record) { delete(confirmed, fmt.Sprintf("%s %s %s", r.Topic, r.Key, r.Value)) })
	}
	require.Empty(t, confirmed, "these records are lost")
}
