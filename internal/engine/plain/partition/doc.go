// Package partition is the middleware of NewPartitioning, which runs one message of an entity at a time.
//
// Partitioning is refused inside a transaction, where it would release its lane before the commit, or wait for the lane
// while it holds a connection and row locks. Each handler has its own lanes. Otherwise a handler that publishes to
// another one and waits for the ack could wait for itself.
//
// With the option Concurrency, the subscriber orders the messages, as package prefetch describes. Partitioning only
// passes the limit and the entity function on, and locks the entity instead of its lane. The transactional middleware
// lowers the limit to that of its store.
package partition
