// Package core is what package deduplicator opens: the transactions in which messages have their effect, with their
// claims, and the schema. Held messages, outputs and instances belong to heldstore, outbox and membership.
package core
