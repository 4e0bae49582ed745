package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

// The upserts add to gaps whenever a version does not follow the one before.
const (
	upsertPostgres = " ON CONFLICT (id) DO UPDATE SET gaps = stock.gaps + abs(stock.version + excluded.sold - excluded.version)," +
		" sold = stock.sold + excluded.sold, version = excluded.version"
	upsertMariaDB = " ON DUPLICATE KEY UPDATE gaps = gaps + abs(version + VALUES(sold) - VALUES(version))," +
		" sold = sold + VALUES(sold), version = VALUES(version)"
)

var errUnknownProduct = errors.New("unknown product")

func (s *service) decode(payload []byte) (workload.Sale, error) {
	var sale workload.Sale
	check(json.Unmarshal(payload, &sale))
	fails := sale.Bad || s.config.Broken && !s.fixed.Load()
	switch {
	case !fails:
		return sale, nil
	case s.config.Permanent:
		return sale, middleware.Permanent(errUnknownProduct)
	default:
		return sale, errUnknownProduct
	}
}

// execer is a transaction, or a result of middleware.JoinDB.
type execer interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
}

// sell handles one message with one statement, or with Config.Statements.
func (s *service) sell(ctx context.Context, tx execer, payload []byte) error {
	sale, err := s.decode(payload)
	if err != nil {
		return err
	}
	time.Sleep(s.config.Wait)
	query := "INSERT INTO stock VALUES ($1, 1, $2, 0)" + upsertPostgres
	if s.config.MariaDB {
		query = "INSERT INTO stock VALUES (?, 1, ?, 0)" + upsertMariaDB
	}
	if s.config.OwnVersion {
		query = "UPDATE stock SET gaps = gaps + abs(version + 1 - $2), sold = sold + 1, version = $2" +
			" WHERE id = $1 AND version < $2"
	}
	if s.config.Commented {
		query += fmt.Sprintf(" /*traceparent='%016x'*/", rand.Uint64())
	}
	_, err = tx.ExecContext(ctx, query, sale.Entity, sale.Version)
	for i := 1; i < s.config.Statements && err == nil; i++ {
		_, err = tx.ExecContext(ctx, "INSERT INTO journal VALUES ($1, $2)", sale.Entity, sale.Version)
	}
	return err
}

// sellInTransaction is a repository that begins its own transaction.
func (s *service) sellInTransaction(ctx context.Context, db *sql.DB, payload []byte) error {
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	if err := s.sell(ctx, tx, payload); err != nil {
		return errors.Join(err, tx.Rollback())
	}
	return tx.Commit()
}

func (s *service) sellProtected(msg *message.Message) error {
	return s.sell(msg.Context(), middleware.Tx(msg.Context()), msg.Payload)
}

// sellAll handles a batch with one statement. It does not name a bad message, so that bisection is measured.
func (s *service) sellAll(ctx context.Context, messages []*message.Message) error {
	sales := make([]workload.Sale, len(messages))
	for i, msg := range messages {
		sale, err := s.decode(msg.Payload)
		if err != nil {
			return err
		}
		sales[i] = sale
	}
	return s.applySales(ctx, middleware.Tx(ctx), sales)
}

func (s *service) applySales(ctx context.Context, tx *sql.Tx, sales []workload.Sale) error {
	type total struct{ sold, version int64 }
	totals := make(map[int64]total, len(sales)) // A statement can change a row only once.
	for _, sale := range sales {
		before, seen := totals[sale.Entity]
		if seen && sale.Version != before.version+1 {
			check(fmt.Errorf("entity %d: version %d follows %d", sale.Entity, sale.Version, before.version))
		}
		totals[sale.Entity] = total{before.sold + 1, sale.Version}
	}
	ids := slices.Sorted(maps.Keys(totals))
	if s.config.MariaDB {
		var rows []byte
		for _, id := range ids {
			rows = fmt.Appendf(rows, ",(%d,%d,%d,0)", id, totals[id].sold, totals[id].version)
		}
		_, err := tx.ExecContext(ctx, "INSERT INTO stock VALUES "+string(rows[1:])+upsertMariaDB)
		return err
	}
	sold, versions := make([]int64, len(ids)), make([]int64, len(ids))
	for i, id := range ids {
		sold[i], versions[i] = totals[id].sold, totals[id].version
	}
	const insert = "INSERT INTO stock SELECT *, 0 FROM unnest($1::bigint[], $2::bigint[], $3::bigint[])"
	_, err := tx.ExecContext(ctx, insert+upsertPostgres, ids, sold, versions)
	return err
}
