// Package legacy has all knowledge of the data that this library stored at commit 08c0709, called format 1: it imports
// that commit's tables, and reads its fingerprints, ledger keys, producer headers and Redis values. It is in one place
// so that ending support for that format is a deletion.
//
// The migration of the schema calls [Inspect], which changes nothing and refuses data that cannot be represented. It
// then applies its first step and calls [Plan.Run]. Tables whose names are still in use are converted in place, which
// keeps their owner and grants. The rows of the others move to today's tables in batches.
//
// The import keeps no record of its progress. A table is recognized by its columns, a conversion removes the columns
// that identify it in its last statement, and a row is deleted in the transaction that copies it. So an import that
// is interrupted at any point continues at the next start. Instances of 08c0709 must be stopped.
package legacy
