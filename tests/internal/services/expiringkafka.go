package services

import (
	"slices"
	"strings"
)

// ExpiringKafka deletes an idle group's offsets after a minute instead of a week. [NewInstance] alone starts it.
const ExpiringKafka Name = "kafka-expiring"

func expiringKafka() *definition {
	def := *definitions[slices.IndexFunc(definitions, func(d *definition) bool { return d.name == Kafka })]
	def.name = ExpiringKafka
	def.files = func(in *Instance) map[string]string {
		files := kafkaFiles(in)
		files["server.properties"] += strings.Join([]string{
			"offsets.retention.minutes=1",
			"offsets.retention.check.interval.ms=1000",
			"offsets.topic.num.partitions=1",
			"",
		}, "\n")
		return files
	}
	return &def
}
