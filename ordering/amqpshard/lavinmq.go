package amqpshard

import amqp "github.com/rabbitmq/amqp091-go"

// LavinMQ speaks RabbitMQ's protocol, and CloudAMQP offers both. These are the differences that matter here.

// routingOfLavinMQ is a warning. LavinMQ uses an alternate exchange only while no queue at all has matched a message. A
// consumer group cannot detect the messages that it misses this way, so the warning is given on every LavinMQ.
const routingOfLavinMQ = "the broker is LavinMQ: if another group or queue also gets this topic, a message without a " +
	"shard's routing key can miss this group; publish with this library, or let the producer compute that key " +
	"(docs/brokers/rabbitmq.md)"

func (c *connection) isLavinMQ() bool { return plain(c.Properties["product"]) == "LavinMQ" }

// differsSomehow reports whether err is LavinMQ's refusal of a declaration that differs from the existing queue or
// exchange. Unlike RabbitMQ, it does not say which property differs.
func differsSomehow(err error) bool {
	return isRefused(err, amqp.PreconditionFailed, "declared with other arguments")
}

// isNoQueue reports whether err says that a queue does not exist. It checks the text too, because RabbitMQ also returns
// NOT_FOUND for a classic queue whose node is down.
func isNoQueue(err error) bool {
	const onRabbitMQ, onLavinMQ = "no queue '", "' doesn't exist"
	return isRefused(err, amqp.NotFound, onRabbitMQ) || isRefused(err, amqp.NotFound, onLavinMQ)
}
