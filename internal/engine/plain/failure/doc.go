// Package failure is the middleware of NewFailureHandling, which retries and poisons.
//
// A [Handling] owns a message from its arrival to its ack. Each attempt runs on a copy, in a [plain.Try], in which the
// library's later middlewares leave their errors, so no middleware in between can hide an outage. Then [delivery.judge]
// decides whether the attempt counts towards the limit of attempts. If the failure is not the message's fault, as in an
// outage, the message "waits": it is tried again without counting, and those attempts are called probes. Nothing is
// nacked while the delivery lasts, because some subscribers pass every nack on to a broker that counts them.
//
// A service may keep Watermill's Retry and PoisonQueue instead, whose actions package foreign can only infer.
//
// # Retries under Concurrency
//
// With Concurrency(n), a subscription has n places, n retry slots and n probe slots. Each attempt needs a place. A failed
// message needs a retry slot to be tried again, or a permit, which stands in for one. A message that waits, as in an
// outage, needs a probe slot instead. The [pacer] decides what a message holds between its attempts, and package prefetch
// hands these out. Each rule prevents one fault:
//
//	Rule                                          Without it                                     Code
//	a failed message frees its place              n bad events stop the handler                  pacer.pause
//	it needs a retry slot                         an outage poisons the whole backlog            pacer.queueForSlot
//	ten successes earn a permit                   bad events fill the shard while they queue     Place.Complete
//	a data error needs no slot                    a run of bad events drains slowly              verdict.isBadData
//	undecodable events in a burst get one retry   they fill the shard for 12 s each              burst.includes
//	a slot rests for the backoff spent queueing   a long queue is poisoned in one go             pacer.restSlot
//	waiting messages have their own slots         bad events delay a recovery                    Place.RequestProbeSlot
//	a missing parent row gets a free round        children are poisoned before their parent      Try.GetsFreeRetry
//	slots go out in order of the first failure    a child gets a slot before its parent          Place.RequestSlot
//	slow retries get at most half of the places   calls that hang take all places                hasRoom, nextRequest
//	a rest or a delay keeps the place             nothing slows the handler down                 pacer.pause
//	a message with a deadline keeps its place     it expires in a queue                          pacer.pause
//	a deadlock victim keeps its place             new messages add to the deadlocks              pacer.pause
//	a dead letter holds no place                  a blocked publisher stops the handler          delivery.poison
//	dead letters take turns                       a burst uses up the publisher's channels       delivery.takeLetterTurn
package failure
