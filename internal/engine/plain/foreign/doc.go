// Package foreign infers what Watermill's own middlewares have done, or where they stand in the chain.
//
// # Poison messages
//
// Three of Watermill's middlewares can keep a poison message from its queue. Timeout leaves a cancelled context on the
// message, which many publishers refuse, so such a message is detached from its deadline. Retry and CircuitBreaker can
// replace the failure by another error in every delivery, so the third failed delivery of a message ends its Retry at
// once. For that its error is wrapped, which Retry undoes; other middlewares need errors.Is to recognize it. See
// [EndAttempt] and [Failures.Report].
//
// The warning about permanent errors waits until a message comes back after a nack. Nothing else distinguishes a
// missing poison queue from one that is there, or from a dead letter queue.
//
// # Unsafe middlewares
//
// A middleware sees only the next function, and the usual chain has another middleware before Retry. So Retry and its
// like are also looked for on the handler's stack, once, when the handler first asks for its transaction. A PoisonQueue
// that is not on the stack then is recognized when it takes a message, which is rolled back and waits. Among the
// middlewares that run before the library's, only Watermill's Deduplicator is looked for: see [Failures.CheckCallers].
package foreign
