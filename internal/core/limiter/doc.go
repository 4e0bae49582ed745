// Package limiter shares a store's database connections between handlers, retries and other statements. A store has one
// [Limiter]. Whoever needs a connection acquires a slot first, so the store can neither exhaust the pool nor the
// server, and heartbeats still find a connection under load.
//
// A free slot goes to the handler that has the fewest. With one queue for all, every handler would wait behind the
// slowest.
//
// Retries of held messages share the slots by time, and not by turns. An attempt cannot be preempted, so a few slow
// retries could otherwise take every slot from new messages. Retries therefore leave free what new messages have used
// recently, plus a quarter. Each handler's scheduler applies that rule to its own workers, and the limiter applies it
// to the slots of all handlers.
//
// One statement outside the messages' transactions may always run, so a transaction that waits for such a statement
// cannot deadlock.
package limiter
