package kafkatopic

import (
	"cmp"
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkaprobe"
)

// Franz is the [Admin] of a franz-go client. It also has the requests that only franz-go's clients make.
type Franz struct{ Client *kgo.Client }

func (f Franz) patient() kafkaprobe.Patient { return kafkaprobe.Patient{Client: f.Client} }

// Describe returns a topic's id and partitions, without creating it.
func (f Franz) Describe(ctx context.Context, topic string) (kmsg.MetadataResponseTopic, error) {
	request := kmsg.NewPtrMetadataRequest()
	request.Topics = []kmsg.MetadataRequestTopic{{Topic: &topic}}
	response, err := request.RequestWith(ctx, f.patient())
	if err != nil || len(response.Topics) != 1 {
		return kmsg.MetadataResponseTopic{}, cmp.Or(err, ErrIncomplete)
	}
	return response.Topics[0], kerr.ErrorForCode(response.Topics[0].ErrorCode)
}

// The protocol's timestamps for the two ends of a partition, and its isolation levels.
const (
	Earliest = -2
	Latest   = -1

	ReadUncommitted = 0
	ReadCommitted   = 1
)

// Offsets returns each partition's offset at a timestamp. With an error, it returns those of the leaders that responded.
func (f Franz) Offsets(
	ctx context.Context, topic string, partitions []int32, timestamp int64, isolation int8,
) (map[int32]int64, error) {
	asked := kmsg.ListOffsetsRequestTopic{Topic: topic}
	for _, number := range partitions {
		p := kmsg.NewListOffsetsRequestTopicPartition()
		p.Partition, p.Timestamp = number, timestamp
		asked.Partitions = append(asked.Partitions, p)
	}
	request := kmsg.NewPtrListOffsetsRequest()
	request.IsolationLevel, request.Topics = isolation, []kmsg.ListOffsetsRequestTopic{asked}
	response, err := request.RequestWith(ctx, f.patient())
	if response == nil {
		return nil, err
	}
	offsets := map[int32]int64{}
	for _, t := range response.Topics {
		for _, p := range t.Partitions {
			if err = cmp.Or(err, kerr.ErrorForCode(p.ErrorCode)); p.ErrorCode == 0 {
				offsets[p.Partition] = p.Offset
			}
		}
	}
	if len(offsets) < len(partitions) {
		err = cmp.Or(err, ErrIncomplete)
	}
	return offsets, err
}

// RunningBrokers implements [Admin].
func (f Franz) RunningBrokers() int { return len(f.Client.DiscoveredBrokers()) }

// Create implements [Admin]. It ignores Spec.Assignment, which only sarama's users can give.
func (f Franz) Create(ctx context.Context, topic string, spec Spec, isTrial bool) (Spec, error) {
	wanted := kmsg.CreateTopicsRequestTopic{Topic: topic, NumPartitions: spec.Partitions, ReplicationFactor: spec.Replicas}
	for name, value := range spec.Settings {
		wanted.Configs = append(wanted.Configs, kmsg.CreateTopicsRequestTopicConfig{Name: name, Value: &value})
	}
	request := kmsg.NewPtrCreateTopicsRequest()
	request.ValidateOnly, request.Topics = isTrial, []kmsg.CreateTopicsRequestTopic{wanted}
	response, err := request.RequestWith(ctx, f.patient())
	if err != nil || len(response.Topics) != 1 {
		return Spec{}, cmp.Or(err, ErrIncomplete)
	}
	result := response.Topics[0]
	if result.ErrorCode != 0 {
		return Spec{}, brokerError(result.ErrorCode, result.ErrorMessage)
	}
	effective := Spec{Partitions: result.NumPartitions, Replicas: result.ReplicationFactor, Settings: map[string]string{}}
	for _, setting := range result.Configs {
		if setting.Value != nil {
			effective.Settings[setting.Name] = *setting.Value
		}
	}
	return effective, nil
}

// Settings implements [Admin].
func (f Franz) Settings(ctx context.Context, topic string) (Settings, error) {
	request := kmsg.NewPtrDescribeConfigsRequest()
	request.Resources = []kmsg.DescribeConfigsRequestResource{{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: topic}}
	response, err := request.RequestWith(ctx, f.patient())
	if err != nil || len(response.Resources) != 1 {
		return nil, cmp.Or(err, ErrIncomplete)
	}
	settings := Settings{}
	for _, entry := range response.Resources[0].Configs {
		if entry.IsDefault { // Version 0 of the response has no source.
			entry.Source = kmsg.ConfigSourceDefaultConfig
		}
		if entry.Value != nil {
			settings[entry.Name] = newSetting(*entry.Value, entry.Source, entry.ReadOnly)
		}
	}
	return settings, kerr.ErrorForCode(response.Resources[0].ErrorCode)
}

// Alter implements [Admin].
func (f Franz) Alter(ctx context.Context, topic string, settings map[string]string) error {
	resource := kmsg.IncrementalAlterConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: topic}
	for name, value := range settings {
		resource.Configs = append(resource.Configs, kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: name, Value: &value})
	}
	request := kmsg.NewPtrIncrementalAlterConfigsRequest()
	request.Resources = append(request.Resources, resource)
	response, err := request.RequestWith(ctx, f.patient())
	if err != nil || len(response.Resources) != 1 {
		return cmp.Or(err, ErrIncomplete)
	}
	return brokerError(response.Resources[0].ErrorCode, response.Resources[0].ErrorMessage)
}

// brokerError returns the error for a response's code and its optional text, or nil for the code 0.
func brokerError(code int16, text *string) error {
	err := kerr.ErrorForCode(code)
	if err != nil && text != nil {
		return fmt.Errorf("%w: %s", err, *text)
	}
	return err
}
