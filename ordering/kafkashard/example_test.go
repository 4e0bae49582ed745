package kafkashard_test

import (
	"fmt"

	"github.com/IBM/sarama"

	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// A Java producer's LongSerializer writes keys that are not text. Pass RecordKey to middleware.NewPartitioning for them.
func ExampleRecordKey() {
	msg, _ := kafkashard.Marshaler{}.Unmarshal(&sarama.ConsumerMessage{Key: []byte{0, 0, 0, 0, 0, 0, 0, 128}})

	key, err := kafkashard.RecordKey(msg)
	fmt.Printf("%x %v\n", key, err)
	// Output: 0000000000000080 <nil>
}
