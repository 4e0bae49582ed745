package kafkatopic

import (
	"cmp"
	"context"
	"errors"

	"github.com/IBM/sarama"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkaprobe"
)

// Sarama is the [Admin] of a sarama client. Franz-go cannot take its place, because it lacks logins such as GSSAPI.
type Sarama struct{ Client sarama.Client }

// RunningBrokers implements [Admin].
func (s Sarama) RunningBrokers() int { return len(s.Client.Brokers()) }

// Create implements [Admin]. It sends the request itself, because sarama's ClusterAdmin drops the brokers' defaults from
// the response.
func (s Sarama) Create(ctx context.Context, topic string, spec Spec, isTrial bool) (Spec, error) {
	detail := &sarama.TopicDetail{
		NumPartitions: spec.Partitions, ReplicationFactor: spec.Replicas, ReplicaAssignment: spec.Assignment,
		ConfigEntries: map[string]*string{},
	}
	for name, value := range spec.Settings {
		detail.ConfigEntries[name] = &value
	}
	config := s.Client.Config()
	request := sarama.NewCreateTopicsRequest(config.Version, map[string]*sarama.TopicDetail{topic: detail}, config.Admin.Timeout, isTrial)
	result, err := onController(ctx, s.Client, func(b *sarama.Broker) (*sarama.CreatableTopicResult, error) {
		response, err := b.CreateTopics(request)
		if err != nil || response.TopicErrors[topic] == nil {
			return nil, cmp.Or(err, ErrIncomplete)
		}
		failure := response.TopicErrors[topic]
		return response.TopicResults[topic], brokerError(int16(failure.Err), failure.ErrMsg)
	})
	if err != nil || result == nil {
		return Spec{}, err
	}
	effective := Spec{Partitions: result.NumPartitions, Replicas: result.ReplicationFactor, Settings: map[string]string{}}
	for name, setting := range result.Configs {
		if setting.Value != nil {
			effective.Settings[name] = *setting.Value
		}
	}
	return effective, nil
}

// Settings implements [Admin].
func (s Sarama) Settings(ctx context.Context, topic string) (Settings, error) {
	return onController(ctx, s.Client, func(b *sarama.Broker) (Settings, error) {
		return SettingsFrom(b, s.Client.Config().Version, topic)
	})
}

// SettingsFrom asks one broker for a topic's settings.
func SettingsFrom(broker *sarama.Broker, version sarama.KafkaVersion, topic string) (Settings, error) {
	request := &sarama.DescribeConfigsRequest{Resources: []*sarama.ConfigResource{{Type: sarama.TopicResource, Name: topic}}}
	if version.IsAtLeast(sarama.V1_1_0_0) {
		request.Version = 1 // Kafka 4 has dropped version 0.
	}
	response, err := broker.DescribeConfigs(request)
	if err != nil || len(response.Resources) != 1 {
		return nil, cmp.Or(err, ErrIncomplete)
	}
	settings := Settings{}
	for _, entry := range response.Resources[0].Configs {
		settings[entry.Name] = newSetting(entry.Value, kmsg.ConfigSource(entry.Source), entry.ReadOnly)
	}
	return settings, brokerError(response.Resources[0].ErrorCode, nil)
}

// Alter implements [Admin].
func (s Sarama) Alter(ctx context.Context, topic string, settings map[string]string) error {
	entries := map[string]sarama.IncrementalAlterConfigsEntry{}
	for name, value := range settings {
		entries[name] = sarama.IncrementalAlterConfigsEntry{Value: &value}
	}
	_, err := kafkaprobe.OnSarama(ctx, func() (sarama.ClusterAdmin, error) {
		admin, err := sarama.NewClusterAdminFromClient(s.Client) // Closing the client also closes admin.
		if err == nil {
			err = admin.IncrementalAlterConfig(sarama.TopicResource, topic, entries, false)
		}
		return admin, err
	})
	return err
}

// onController sends a request up to three times, because the controller may have moved or died.
func onController[T any](ctx context.Context, client sarama.Client, request func(*sarama.Broker) (T, error)) (T, error) {
	return kafkaprobe.OnSarama(ctx, func() (response T, _ error) {
		for left := 2; ; left-- {
			controller, err := client.Controller()
			if err != nil {
				return response, err
			}
			response, err = request(controller)
			refusal, isResponse := errors.AsType[*kerr.Error](err)
			if err == nil || isResponse && refusal != kerr.NotController || left == 0 {
				return response, err
			}
			_ = controller.Close()
			_, _ = client.RefreshController() // This finds the controller even when it fails for a missing topic.
		}
	})
}
