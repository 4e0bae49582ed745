package system_test

import (
	"context"
	"database/sql"
	"errors"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/storetest"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// V53: with writers on two nodes of Galera, a transaction that another node's commit had aborted
// went on after its next SELECT, and half of it was committed.
func TestV53_Galera(t *testing.T) {
	t.Parallel()
	first := services.NewInstance(t, services.Galera)
	nodes := []*services.Instance{first, services.NewInstance(t, services.Galera, first)}
	open := func(node *services.Instance, mode string) *sql.DB {
		db := check(sql.Open("mysql", node.Value()+mode))(t)
		t.Cleanup(func() { _ = db.Close() })
		db.SetMaxOpenConns(10)
		return db
	}
	_, err := deduplicator.Open(t.Context(), open(first, ""))
	if !errors.Is(err, deduplicator.ErrInvalidOption) || !strings.Contains(err.Error(), "interpolateParams=true") {
		t.Errorf("error %v, want the remedy", err)
	}

	db := open(first, "&interpolateParams=true")
	check(db.ExecContext(t.Context(), "CREATE TABLE effects (number int AUTO_INCREMENT PRIMARY KEY, id varchar(40) NOT NULL)"))(t)
	var stores []*deduplicator.Store
	for _, node := range nodes {
		stores = append(stores, check(deduplicator.Open(t.Context(), open(node, "&interpolateParams=true")))(t))
	}
	messages := int(env.Number(t, "GALERA_MESSAGES", 300))
	var running sync.WaitGroup
	for worker := range 5 {
		running.Go(func() {
			for i := worker; i < messages; i += 5 {
				var copies sync.WaitGroup
				for _, store := range stores { // at the same time
					copies.Go(func() {
						if err := takeOnGalera(t.Context(), store, strconv.Itoa(i)); err != nil {
							t.Error(err)
						}
					})
				}
				copies.Wait()
			}
		})
	}
	running.Wait()
	var effects, parts int
	err = db.QueryRowContext(t.Context(), "SELECT COUNT(DISTINCT id), COUNT(*) FROM effects").Scan(&effects, &parts)
	if err != nil || effects != messages || parts != galeraParts*messages {
		t.Errorf("%d messages have %d effects of %d parts, want %d of each; error %v", messages, effects, parts, galeraParts, err)
	}

	// Another node's commit undoes a group after its last statement: nothing of it was committed, and its messages counted as done.
	err = core.StoreOf(stores[0]).ProcessGroup(t.Context(), []core.Claim{{Handler: "stock", Key: "undone"}}, func(tx *core.Tx) (int, error) {
		_, err := tx.ExecContext(t.Context(), "UPDATE effects SET id = 'undone' WHERE id = '0'")
		testdb.Exec(t, stores[1].DB(), "UPDATE effects SET id = 'other' WHERE id = '0'")
		testdb.Await(t, db, galeraParts, "SELECT COUNT(*) FROM effects WHERE id = 'other'") // it has reached the first node
		return 1, err
	})
	if !sqldb.Transient(err) {
		t.Errorf("a group that another node has undone returns %v, want a deadlock", err)
	}
	t.Run("storetest", func(t *testing.T) { storetest.Test(t, db) })
}

const galeraParts = 5

// takeOnGalera has an effect of several writes, with a SELECT before each.
func takeOnGalera(ctx context.Context, store *deduplicator.Store, id string) error {
	for {
		_, err := core.StoreOf(store).Process(ctx, core.Claim{Handler: "stock", Key: id}, func(ctx context.Context, tx *core.Tx) error {
			for range galeraParts {
				var n int
				if err := tx.QueryRowContext(ctx, "SELECT COUNT(*) FROM effects WHERE number = ?", 0).Scan(&n); err != nil {
					return err
				}
				if _, err := tx.ExecContext(ctx, "INSERT INTO effects (id) VALUES (?)", id); err != nil {
					return err
				}
			}
			return nil
		})
		if !errors.Is(err, deduplicator.ErrUnavailable) { // otherwise it waits, as in middleware.Deduplicate
			return err
		}
	}
}
