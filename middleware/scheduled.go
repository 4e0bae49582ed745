package middleware

// PassDelays publishes a returned message with Watermill's delay at once, for a publisher or broker that holds it back
// itself. Such a message cannot be cancelled with deduplicator.CancelScheduled. By default it is stored until it is due,
// except with watermill-sql's delayed publishers and on RabbitMQ's x-delayed-message exchanges.
//
// An outbox, also that of a plain middleware, has deduplicator.OutboxPassDelays instead.
func PassDelays() Option { return func(c *config) { c.execution.PassDelays = true } }
