package services

import "slices"

// PatientKafka lets a transaction stay open for an hour instead of 15 minutes, as if it hung. [NewInstance] alone starts it.
const PatientKafka Name = "kafka-patient"

func patientKafka() *definition {
	def := *definitions[slices.IndexFunc(definitions, func(d *definition) bool { return d.name == Kafka })]
	def.name = PatientKafka
	def.files = func(in *Instance) map[string]string {
		files := kafkaFiles(in)
		files["server.properties"] += "transaction.max.timeout.ms=3600000\n" +
			"offsets.topic.num.partitions=1\ntransaction.state.log.num.partitions=1\n"
		return files
	}
	return &def
}
