package txscope

import (
	"database/sql"
	"reflect"
	"sync"
)

// lenders maps the address of a pool to the *sql.DB whose connections it uses.
var lenders sync.Map

// NoteBorrower makes the transactions of borrower count as those of lender, until forget is called. Package handlertest
// wraps the user's pool in one of its own.
func NoteBorrower(borrower, lender *sql.DB) (forget func()) {
	lenders.Store(address(borrower), lender)
	return func() { lenders.Delete(address(borrower)) }
}

// BelongsTo reports whether tx runs on a connection of db.
//
// It reads a private field of [sql.Tx]. The only public way to ask is to prepare a statement on db, and that waits for a
// second connection while tx holds what may be the last. Should Go drop the field, the answer is always false.
func BelongsTo(tx *sql.Tx, db *sql.DB) bool {
	pool := reflect.ValueOf(tx).Elem().FieldByName("db")
	if pool.Kind() != reflect.Pointer {
		return false
	}
	lender, _ := lenders.Load(pool.Pointer())
	return pool.Pointer() == address(db) || lender == db
}

func address(db *sql.DB) uintptr { return reflect.ValueOf(db).Pointer() }
