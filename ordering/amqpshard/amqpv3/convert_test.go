package amqpv3_test

import (
	"errors"
	"fmt"
	"maps"
	"net"
	"reflect"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	v2 "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	v3 "github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard/amqpv3"
)

// settings returns the fields of a config of either version by their paths, except its marshaler and builder.
func settings(prefix string, config reflect.Value) map[string]reflect.Value {
	fields := map[string]reflect.Value{}
	for declared, field := range config.Fields() {
		switch {
		case field.Kind() == reflect.Struct || declared.Name == "Reconnect":
			maps.Copy(fields, settings(prefix+declared.Name+".", reflect.Indirect(field)))
		case field.Kind() != reflect.Interface:
			fields[prefix+declared.Name] = field
		}
	}
	return fields
}

// describe returns a config's settings as text, in which functions, tables and pointers are told apart by address.
func describe[C v2.Config | v3.Config](config C) map[string]string {
	texts := map[string]string{}
	for path, field := range settings("", reflect.ValueOf(config)) {
		texts[path] = fmt.Sprint(field)
		if kind := field.Kind(); kind == reflect.Pointer || kind == reflect.Map {
			texts[path] = fmt.Sprint(field.Pointer())
		}
	}
	return texts
}

// configsWithOneSetting returns a config for each setting of v3, in which only that setting is not zero.
func configsWithOneSetting(t *testing.T) map[string]v3.Config {
	empty := func() *v3.Config {
		return &v3.Config{Connection: v3.ConnectionConfig{Reconnect: &v3.ReconnectConfig{}}}
	}
	configs := map[string]v3.Config{}
	for path := range describe(*empty()) {
		config := empty()
		switch field := settings("", reflect.ValueOf(config).Elem())[path]; field.Kind() {
		case reflect.Bool:
			field.SetBool(true)
		case reflect.String:
			field.SetString("set")
		case reflect.Func:
			field.Set(reflect.ValueOf(v3.GenerateQueueNameTopicName))
		case reflect.Map:
			field.Set(reflect.MakeMap(field.Type()))
		case reflect.Pointer:
			field.Set(reflect.New(field.Type().Elem()))
		default:
			field.Set(reflect.ValueOf(7).Convert(field.Type()))
		}
		require.NotEqual(t, describe(*empty()), describe(*config), path)
		configs[path] = *config
	}
	require.Contains(t, configs, "Consume.Qos.PrefetchCount")
	return configs
}

// This fails when a new release of v3 has another field.
func TestConvertKeepsEverySetting(t *testing.T) {
	t.Parallel()
	for path, config := range configsWithOneSetting(t) {
		require.Equal(t, describe(config), describe(amqpv3.Convert(config)), path)
	}
	require.Nil(t, amqpv3.Convert(v3.Config{}).Connection.Reconnect)
	require.Equal(t, v3.CorrelatingMarshaler{}, amqpv3.Convert(v3.Config{Marshaler: v3.CorrelatingMarshaler{}}).Marshaler)
}

// recordingBuilder keeps the config with which it was last asked for an exchange.
type recordingBuilder struct {
	v3.DefaultTopologyBuilder
	config v3.Config
}

func (b *recordingBuilder) ExchangeDeclare(_ *amqp.Channel, _ string, config v3.Config) error {
	b.config = config
	return nil
}

func TestBuilderSeesChangesToTheTopologyOfTheConvertedConfig(t *testing.T) {
	t.Parallel()
	builder := &recordingBuilder{}
	for path, want := range configsWithOneSetting(t) {
		original := v3.Config{Connection: want.Connection, Publish: want.Publish, Consume: want.Consume, TopologyBuilder: builder}
		require.NoError(t, amqpv3.Convert(original).TopologyBuilder.ExchangeDeclare(nil, "orders", amqpv3.Convert(want)))
		require.Equal(t, describe(want), describe(builder.config), path)
		require.Same(t, builder, builder.config.TopologyBuilder)
	}
}

func TestIncompleteConfigIsRefusedByTheConstructors(t *testing.T) {
	t.Parallel()
	for want, change := range map[string]func(*v3.Config){
		"Marshaler":    func(c *v3.Config) { c.Marshaler = nil },
		"GenerateName": func(c *v3.Config) { c.Exchange.GenerateName = nil },
		"AmqpURI":      func(c *v3.Config) { c.Connection.AmqpURI = "" },
	} {
		config := v3.NewDurableQueueConfig("amqp://host")
		config.Connection.AmqpConfig = &amqp.Config{
			Dial: func(string, string) (net.Conn, error) { return nil, errors.New("the test has no network") },
		}
		change(&config)
		_, publisherErr := amqpshard.NewWatermillPublisher(amqpv3.Convert(config), nil, nil)
		_, subscriberErr := amqpshard.NewWatermillSubscriber(amqpv3.Convert(config), amqpshard.WatermillOptions{}, nil)
		for _, err := range []error{publisherErr, subscriberErr} {
			require.ErrorIs(t, err, ordering.ErrInvalidOption)
			require.ErrorContains(t, err, want)
		}
	}
}

func TestConvertedConfigBuildsNoTopologyForTheSubscriberOfV2(t *testing.T) {
	t.Parallel()
	config := amqpv3.Convert(v3.NewDurableQueueConfig("amqp://host"))
	err := config.TopologyBuilder.BuildTopology(nil, "orders", "", config, watermill.NopLogger{})
	require.ErrorContains(t, err, "amqpshard.NewWatermillSubscriber")
}
