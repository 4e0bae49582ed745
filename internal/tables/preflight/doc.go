// Package preflight checks at start-up that a database can keep the store's guarantees, and returns the facts about the
// server that the store's statements depend on. Opening a store calls [Identify] and [CheckServer] before any table is
// created, and [CheckTables] and [ChangedKeys] after the migration.
//
// The store fails closed: a broken assumption is reported at start-up, and not found later as a lost effect. A setting that
// loses or repeats effects, or with which the store cannot work, is refused. A setting that may be harmless, such as a table
// without transactions that no handler needs to write, gets a warning. Each error and warning names its remedy.
//
// A primary key that is missing or changed gets only a warning, from [ChangedKeys]. MySQL's ON DUPLICATE KEY UPDATE names no
// key, so on MySQL duplicates then take effect without an error. But the table may be unused, or stale rejection may drop
// the duplicates, and a refusal would stop such a service. On PostgreSQL and SQLite the statements name the key, and fail.
//
// On Citus every commit must have one phase, on one worker. After a commit in two phases, a worker that restarts hides
// a committed effect from its entity's next event. So the store and the handlers' tables belong in one distributed
// schema, and the checks report any other layout. For the same reason the store lists rows in VALUES there, instead of
// selecting them from one parameter. Its statements depend on the extension and not on the layout, which can change
// while a store is open.
package preflight
