// Package legacy has all knowledge of the data that commit 08c0709 stored: it imports that commit's tables, and reads
// its fingerprints, ledger keys, producer headers and Redis values.
//
// The import keeps no record of its progress. A table is recognized by its columns, a conversion removes the columns
// that identify it in its last statement, and a row is deleted in the transaction that copies it. So an import that
// is interrupted at any point continues at the next start. Instances of 08c0709 must be stopped.
package legacy
