// Package storejobs owns the background jobs that run once for a store, however many handlers, Routers and outboxes use
// it:
//
//   - the shared poll (package poll), which finds due held messages, outputs, scheduled messages and changed controls;
//   - following the controls, which are operators' pauses, breaker resets and rests (controls.go);
//   - logging the store's warnings, and warning of orphans, which are rows that no instance will process.
//
// Each store has one [Owner]. A store has no Close, so the owner counts its users instead: the first one starts the
// jobs, and the last one to leave stops them and waits for them. The users are the protected handlers and the outboxes
// that run by themselves; each calls [Owner.Start]. An outbox needs only the poll, so the other jobs send no statement
// while there is no handler.
//
// Each job has its own goroutine, so that a query that hangs delays no other job. Because one goroutine reads the
// controls and checks for orphans, handlers need no cache to share those queries. An owner without users refers to no
// Router, so a stopped Router can be collected while its store lives on.
//
// Work that belongs to one handler stays in package consumer: retrying its held messages, relaying its outputs and
// deleting its old keys.
package storejobs
