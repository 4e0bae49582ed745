package schema

// Format 6 has the tables of format 5, so that minimal stores and services without DDL permission need no new step. It
// puts further data into columns and rows that exist. This is the list of all of it, and why release 23, which may run
// on the same tables, is not disturbed.
//
//   - entity_versions.previous has the stamp of the event that has set the row's version: see guards/tie.go. A stamp is
//     below -2^32. Release 23 uses the column only within a transaction, writes it before it reads it, and leaves no such
//     number there.
//   - The row of entity_versions with the entity [HorizonEntity] says how far a handler's keys have been deleted: see
//     retention/horizon.go. No event has that entity. The time is in previous, with a copy in version, in microseconds
//     since 1970.
//   - processed_messages.fingerprint has 32 bytes if the event's entity is known: see core/fingerprint.go. Those are 4
//     bytes of the content's hash, 4 of the entity's, and 24 zero bytes. Release 23 compares only the first four.
//     The zeros are always written, but the store also reads the 8 bytes alone.
//   - A key that has a UUID in an unusual spelling gets a second row of processed_messages, under the usual spelling: see
//     core/spelling.go. Its fingerprint begins with "as:", and it expires like a key. To release 23 that is the key of
//     another message.
//   - The table actions has marks of the kinds below, which never expire. Release 23 neither lists nor deletes marks.
//
// These values are reused too:
//
//   - After its first line, actions.selection has up to 100 changed messages, each with its id, handler, topic, entity
//     and key, separated by tabs.
//   - In skipped_messages, the entity ordering_replaced_by_correction has the originals that corrections have replaced:
//     see heldstore.ReplacedLane. A row of entity_sequences with that entity may exist, and decides nothing.
//   - Until a call has an outcome, ledger.Transport can keep hashes of its requests and idempotency keys in
//     external_effects.result.
//
// Outside the database, the field subscriber_poisoned of a dead letter has the parameter order=kept if its requeue needs
// --any-order: see envelope.Origin. Release 23 ignores parameters that it does not know. On Kafka, a dead letter's
// headers kafkashard_partition and kafkashard_offset say where the event has failed.

// HorizonEntity is the entity of a handler's reserved row in entity_versions. An event's entity that begins with "sha256:"
// is stored as its own hash, so none is stored as this.
const HorizonEntity = "sha256:cleaned"

// The kinds of marks that format 6 adds to the table actions.
const (
	// MarkHandlerOwner says which service reads a topic under a handler's name.
	MarkHandlerOwner = "handler owner"

	// MarkHandlerName says under which handler's name a consumer group reads a topic.
	MarkHandlerName = "handler name"

	// MarkLedgerScope has the scope of the ledger's idempotency keys.
	MarkLedgerScope = "ledger scope"
)
