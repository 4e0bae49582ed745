package envelope

import (
	"context"
	"strings"
)

// System is a kind of broker, under its name in OpenTelemetry's conventions. It is empty if that is unknown.
type System string

// The brokers that this module has clients for.
const (
	Kafka    System = "kafka"
	RabbitMQ System = "rabbitmq"
)

// SystemOf returns the broker that the name of a client's type reveals, such as amqp.Subscriber.
func SystemOf(client string) System {
	switch pkg, _, _ := strings.Cut(client, "."); {
	case strings.Contains(pkg, "amqp"):
		return RabbitMQ
	case strings.Contains(pkg, "kafka"):
		return Kafka
	}
	return ""
}

type systemKey struct{}

// Context returns ctx with the system. Telemetry needs it where the Router knows only the name of a wrapper, such as
// broker.Subscriber.
func (s System) Context(ctx context.Context) context.Context {
	return context.WithValue(ctx, systemKey{}, s)
}

// SystemFrom returns the system that [System.Context] has added to ctx.
func SystemFrom(ctx context.Context) System {
	system, _ := ctx.Value(systemKey{}).(System)
	return system
}
