package main

import (
	"context"
	"database/sql"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
)

// pgxHandle is a pgx.Tx, or a result of pgxstore.JoinPool.
type pgxHandle interface {
	Exec(ctx context.Context, query string, args ...any) (pgconn.CommandTag, error)
	Begin(ctx context.Context) (pgx.Tx, error)
}

// pgxExecer is an [execer] that returns no result.
type pgxExecer struct{ pgxHandle }

func (e pgxExecer) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	_, err := e.Exec(ctx, query, args...)
	return nil, err
}

// moveToPGXPool replaces the service's store by one on a pgxpool of the same size. It returns a handler for that.
func (s *service) moveToPGXPool(ctx context.Context) message.NoPublishHandlerFunc {
	config := must(pgxpool.ParseConfig(s.config.DSN))
	config.MaxConns = int32(s.db.Stats().MaxOpenConnections)
	if s.config.Distance > 0 {
		config.ConnConfig.DialFunc = s.dialer.Dial
	}
	if s.config.PoolHook {
		config.PrepareConn = func(ctx context.Context, conn *pgx.Conn) (bool, error) { return true, conn.Ping(ctx) }
	}
	pool := must(pgxpool.NewWithConfig(ctx, config))
	s.store = must(pgxstore.Open(ctx, pool))

	handleOf := func(ctx context.Context) pgxHandle { return pgxstore.Tx(ctx) }
	if s.config.JoinPool {
		joined := pgxstore.JoinPool(pool)
		handleOf = func(context.Context) pgxHandle { return joined }
	}
	return func(msg *message.Message) error {
		ctx := msg.Context()
		if !s.config.Step {
			return s.sell(ctx, pgxExecer{handleOf(ctx)}, msg.Payload)
		}
		return pgx.BeginFunc(ctx, handleOf(ctx), func(tx pgx.Tx) error { return s.sell(ctx, pgxExecer{tx}, msg.Payload) })
	}
}
