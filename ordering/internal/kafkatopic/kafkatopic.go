// Package kafkatopic describes and creates Kafka topics. It decides how many replicas a new topic gets, and whether a
// poison topic keeps its dead letters. Those rules hold for franz-go and sarama alike, which each implement [Admin].
package kafkatopic

import (
	"context"
	"errors"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// ErrIncomplete is the error for a response that lacks a part of what was asked.
var ErrIncomplete = errors.New("the broker's response is incomplete")

// BrokersDefault stands for the brokers' number of partitions or replicas. It needs Kafka 2.4.
const BrokersDefault = -1

// Spec is a topic that is to be created.
type Spec struct {
	Partitions int32
	Replicas   int16
	Assignment map[int32][]int32 // the brokers of each partition, in place of the two numbers
	Settings   map[string]string
}

// Admin sends a client's requests about topics. A broker's refusal matches its error in franz-go's package kerr.
type Admin interface {
	// RunningBrokers returns how many brokers the client's latest metadata lists.
	RunningBrokers() int

	// Create creates a topic, or with isTrial only asks whether it could. The result includes the brokers' defaults. Its
	// Replicas is below 1 if they are hidden, as they are without the permission DescribeConfigs.
	Create(ctx context.Context, topic string, spec Spec, isTrial bool) (Spec, error)

	Settings(ctx context.Context, topic string) (Settings, error)

	// Alter changes the given settings, and keeps the others.
	Alter(ctx context.Context, topic string, settings map[string]string) error
}

// The names of a topic's settings.
const (
	CleanupPolicy  = "cleanup.policy"
	MinInSync      = "min.insync.replicas"
	RetentionBytes = "retention.bytes"
	RetentionMS    = "retention.ms"
)

// Settings is a topic's effective configuration, including the brokers' defaults.
type Settings map[string]Setting

// Setting is one entry of [Settings].
type Setting struct {
	Value       string
	IsInherited bool // The value is the brokers', and not the topic's own.
	IsReadOnly  bool
}

func newSetting(value string, source kmsg.ConfigSource, isReadOnly bool) Setting {
	isInherited := source >= kmsg.ConfigSourceDynamicBrokerConfig && source <= kmsg.ConfigSourceDefaultConfig
	return Setting{Value: value, IsInherited: isInherited, IsReadOnly: isReadOnly}
}

// IsCompacted reports whether Kafka keeps only the last record of a key.
func (s Settings) IsCompacted() bool { return strings.Contains(s[CleanupPolicy].Value, "compact") }

// MaxMessageBytes returns the limit for a compressed batch, or 0 if that is unknown.
func (s Settings) MaxMessageBytes() int {
	limit, _ := strconv.Atoi(s["max.message.bytes"].Value)
	return limit
}

// Retention returns how long records are kept. It returns false if that is for ever, or unknown.
func (s Settings) Retention() (_ time.Duration, isLimited bool) {
	const longest = int64(math.MaxInt64 / time.Millisecond)
	ms, err := strconv.ParseInt(s[RetentionMS].Value, 10, 64)
	return time.Duration(ms) * time.Millisecond, err == nil && ms >= 0 && ms <= longest
}
