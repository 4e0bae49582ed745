package main

import (
	"context"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// What follows is what sqlc generates for
//
//	-- name: TakeStock :execrows
//	UPDATE stock SET quantity = quantity - 1 WHERE product = $1;

type DBTX interface {
	Exec(context.Context, string, ...interface{}) (pgconn.CommandTag, error)
	Query(context.Context, string, ...interface{}) (pgx.Rows, error)
	QueryRow(context.Context, string, ...interface{}) pgx.Row
}

func New(db DBTX) *Queries { return &Queries{db: db} }

type Queries struct{ db DBTX }

const takeStock = `UPDATE stock SET quantity = quantity - 1 WHERE product = $1`

func (q *Queries) TakeStock(ctx context.Context, product string) (int64, error) {
	result, err := q.db.Exec(ctx, takeStock, product)
	if err != nil {
		return 0, err
	}
	return result.RowsAffected(), nil
}
