package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func ExampleJoinTx() {
	db, remove := tenApples()
	defer remove()
	tx, err := db.BeginTx(context.Background(), nil)
	if err != nil {
		panic(err)
	}
	defer func() { _ = tx.Rollback() }()

	// A handler's context has a transaction too.
	joined, err := middleware.JoinTx(middleware.WithTx(context.Background(), tx), sql.LevelRepeatableRead)
	fmt.Println(joined == tx, err)

	_, err = middleware.JoinTx(context.Background(), sql.LevelRepeatableRead)
	fmt.Println(errors.Is(err, middleware.ErrNoTx))
	// Output:
	// true <nil>
	// true
}

func ExampleWithTxAt() {
	db, remove := tenApples()
	defer remove()
	options := &sql.TxOptions{Isolation: sql.LevelSerializable}
	tx, err := db.BeginTx(context.Background(), options)
	if err != nil {
		panic(err)
	}
	ctx := middleware.WithTxAt(context.Background(), tx, options.Isolation)

	_, err = middleware.JoinTx(ctx, sql.LevelRepeatableRead)
	fmt.Println(err, middleware.Commit(ctx))
	// Output: <nil> <nil>
}
