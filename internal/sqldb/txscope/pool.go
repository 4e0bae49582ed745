package txscope

import (
	"database/sql"
	"reflect"
	"sync"
)

// Both map the address of a *sql.DB to the pool whose connections it uses.
var (
	lenders sync.Map // See NoteBorrower.
	handles sync.Map // See NoteHandle.
)

// NoteBorrower makes the transactions of borrower count as those of lender, until forget is called. Package handlertest
// wraps the user's pool in one of its own.
func NoteBorrower(borrower, lender *sql.DB) (forget func()) {
	lenders.Store(address(borrower), lender)
	return func() { lenders.Delete(address(borrower)) }
}

// NoteHandle records that handle is the result of middleware.JoinDB for pool, until forget is called.
func NoteHandle(handle, pool *sql.DB) (forget func()) {
	handles.Store(address(handle), pool)
	return func() { handles.Delete(address(handle)) }
}

// Pool returns the pool behind a handle of middleware.JoinDB, and any other db as it is. The library's own statements
// need it, because they must not join the transaction of their context.
func Pool(db *sql.DB) *sql.DB {
	if pool, ok := handles.Load(address(db)); ok {
		return pool.(*sql.DB)
	}
	return db
}

// IsOfHandle reports whether tx was begun on a handle of middleware.JoinDB.
func IsOfHandle(tx *sql.Tx) bool {
	_, ok := handles.Load(originOf(tx))
	return ok
}

// BelongsTo reports whether tx runs on a connection of db.
func BelongsTo(tx *sql.Tx, db *sql.DB) bool {
	origin := originOf(tx)
	lender, _ := lenders.Load(origin)
	pool, _ := handles.Load(origin)
	return origin == address(db) || lender == db || pool == db
}

// originOf returns the address of the *sql.DB on which tx was begun.
//
// It reads a private field of [sql.Tx]. The only public way to ask is to prepare a statement on a pool, and that waits
// for a second connection while tx holds what may be the last. Should Go drop the field, originOf returns 0, which
// matches no pool.
func originOf(tx *sql.Tx) uintptr {
	db := reflect.ValueOf(tx).Elem().FieldByName("db")
	if db.Kind() != reflect.Pointer {
		return 0
	}
	return db.Pointer()
}

func address(db *sql.DB) uintptr { return reflect.ValueOf(db).Pointer() }
