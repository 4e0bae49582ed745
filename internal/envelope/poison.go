package envelope

import "github.com/ThreeDotsLabs/watermill/message"

// NoEntity is the [PartitionKey] of a poisoned message that has no usable one.
const NoEntity = "ordering_no_entity"

// IsPoisoned reports whether Watermill's PoisonQueue has taken the message. A handler's copy of it is a new message.
func IsPoisoned(metadata message.Metadata) bool {
	_, republished := metadata[poisoned]
	_, handlersCopy := metadata[handled]
	return republished && !handlersCopy
}
