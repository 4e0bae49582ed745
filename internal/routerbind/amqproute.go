package routerbind

import (
	"cmp"
	"fmt"
	"net/url"
	"reflect"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

// amqpRoute is where a watermill-amqp config sends the messages of a topic, or from where its queue gets them.
type amqpRoute struct {
	virtualHost   string // "" if it is unknown
	exchange, key string

	// These are set only for a subscriber. queue is empty if the topic is sharded over several queues.
	queue, exchangeType string
}

// MissedQueue explains why messages that pub, a watermill-amqp publisher, sends to topic would not reach the queue that
// sub creates for that topic. It returns "" unless the two configs show such a mismatch.
func MissedQueue(pub message.Publisher, sub message.Subscriber, topic string) string {
	sent, knowsPublisher := publishedRoute(pub, topic)
	bound, knowsSubscriber := boundRoute(sub, topic)
	switch {
	case !knowsPublisher || !knowsSubscriber:
	case sent.virtualHost != "" && bound.virtualHost != "" && sent.virtualHost != bound.virtualHost:
		return fmt.Sprintf("it publishes in the virtual host %q, and the queue is in %q", sent.virtualHost, bound.virtualHost)
	case sent.exchange == "" && bound.queue != "":
		// The default exchange routes to every queue by its name.
		if sent.key != bound.queue {
			return fmt.Sprintf("it uses the default exchange with the routing key %q, and the queue is %q", sent.key, bound.queue)
		}
	case sent.exchange != bound.exchange:
		return fmt.Sprintf("it publishes to the exchange %q, and the queue is bound to %q", sent.exchange, bound.exchange)
	case bound.exchangeType == "direct" && sent.key != bound.key,
		bound.exchangeType == "topic" && !matchesPattern(wordsOf(bound.key), wordsOf(sent.key)):
		return fmt.Sprintf("its routing key is %q, and the queue is bound with %q", sent.key, bound.key)
	}
	return ""
}

// ExpiringArgument returns the argument, such as x-message-ttl, under which the queues that sub declares from a config of
// watermill-amqp delete messages that nobody reads. It returns "" if there is none.
func ExpiringArgument(sub message.Subscriber) string {
	for layer := range layers(sub, decorated[message.Subscriber]) {
		config := amqpConfigOf(layer)
		arguments := nestedField(config, "Queue", "Arguments")
		if !isAMQPConfig(config) || arguments.Kind() != reflect.Map {
			continue
		}
		argument := func(name string) reflect.Value { return concreteValue(arguments.MapIndex(reflect.ValueOf(name))) }
		// A dead-letter exchange gets the messages that expire or overflow, but not those of a queue that expires.
		deleting := []string{"x-expires"}
		if !argument("x-dead-letter-exchange").IsValid() {
			deleting = append(deleting, "x-message-ttl")
			if !strings.HasPrefix(argument("x-overflow").String(), "reject-publish") {
				deleting = append(deleting, "x-max-length", "x-max-length-bytes")
			}
		}
		for _, name := range deleting {
			if argument(name).IsValid() {
				return name
			}
		}
	}
	return ""
}

// amqpConfigOf returns the field in which a subscriber has watermill-amqp's config, if it has one.
func amqpConfigOf(sub reflect.Value) reflect.Value {
	if sub.Type().String() == "amqpshard.WatermillSubscriber" {
		return nestedField(sub, "stock")
	}
	return nestedField(sub, "config")
}

func publishedRoute(pub message.Publisher, topic string) (_ amqpRoute, isKnown bool) {
	for layer := range layers(pub, decorated[message.Publisher]) {
		if config := nestedField(layer, "config"); isAMQPConfig(config) {
			route := exchangeOf(config, topic)
			route.key = generate(nestedField(config, "Publish", "GenerateRoutingKey"), topic)
			return route, true
		}
	}
	return amqpRoute{}, false
}

// shardedTopology is the topology builder of amqpshard.WithConsistentHash.
type shardedTopology interface{ BoundAs(topic string) string }

// boundRoute returns the route from which sub's queue gets the messages of topic. The route is unknown if the user has
// a topology builder of their own.
func boundRoute(sub message.Subscriber, topic string) (_ amqpRoute, isKnown bool) {
	for layer := range layers(sub, decorated[message.Subscriber]) {
		if layer.Type().String() == "amqpshard.Subscriber" {
			return amqpRoute{exchange: topic}, true
		}
		config := amqpConfigOf(layer)
		builder := nestedField(config, "TopologyBuilder")
		isConverted := builder.IsValid() && builder.Type().String() == "amqpv3.topology"
		if isConverted {
			builder = nestedField(builder, "original", "TopologyBuilder")
		}
		if !isAMQPConfig(config) || !builder.IsValid() {
			continue
		}
		route := exchangeOf(config, topic)
		route.queue = generate(nestedField(config, "Queue", "GenerateName"), topic)
		boundAs, field := route.queue, config.FieldByName("TopologyBuilder")
		sharded, hasShards := reflect.TypeAssert[shardedTopology](reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Elem())
		// v2 derives the binding key from the queue's name, and v3 from the topic. The key of other versions is unknown.
		isV3 := isConverted || strings.HasPrefix(config.Type().PkgPath(), amqpModule+"v3/")
		if hasShards {
			route.queue, boundAs = "", sharded.BoundAs(topic)
		} else if isV3 {
			boundAs = topic
		}
		if isV3 || strings.HasPrefix(config.Type().PkgPath(), amqpModule+"v2/") {
			route.key = generate(nestedField(config, "QueueBind", "GenerateRoutingKey"), boundAs)
			route.exchangeType = nestedField(config, "Exchange", "Type").String()
		}
		return route, hasShards || strings.HasPrefix(builder.Type().PkgPath(), amqpModule)
	}
	return amqpRoute{}, false
}

func isAMQPConfig(config reflect.Value) bool {
	return config.CanAddr() && strings.HasPrefix(config.Type().PkgPath(), amqpModule)
}

func exchangeOf(config reflect.Value, topic string) amqpRoute {
	route := amqpRoute{exchange: generate(nestedField(config, "Exchange", "GenerateName"), topic)}
	if name := nestedField(config, "Connection", "AmqpConfig", "Vhost"); name.Kind() == reflect.String {
		route.virtualHost = name.String()
	}
	if uri, err := url.Parse(nestedField(config, "Connection", "AmqpURI").String()); err == nil && uri.Host != "" {
		route.virtualHost = cmp.Or(route.virtualHost, strings.TrimPrefix(uri.Path, "/"), "/")
	}
	return route
}

// generate calls the function in a config's field, such as GenerateName. It returns "" if the field has no such function.
func generate(field reflect.Value, argument string) string {
	if !field.CanAddr() || !field.Type().ConvertibleTo(reflect.TypeFor[func(string) string]()) || field.IsNil() {
		return ""
	}
	return (*(*func(string) string)(field.Addr().UnsafePointer()))(argument)
}

func wordsOf(key string) []string {
	if key == "" {
		return nil
	}
	return strings.Split(key, ".")
}

// matchesPattern matches a routing key's words as a topic exchange does: "*" stands for one word, and "#" for any
// number of words.
func matchesPattern(pattern, words []string) bool {
	switch {
	case len(pattern) == 0:
		return len(words) == 0
	case pattern[0] == "#":
		return matchesPattern(pattern[1:], words) || len(words) > 0 && matchesPattern(pattern, words[1:])
	}
	return len(words) > 0 && (pattern[0] == "*" || pattern[0] == words[0]) && matchesPattern(pattern[1:], words[1:])
}
