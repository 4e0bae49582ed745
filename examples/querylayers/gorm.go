package querylayers

import (
	"context"
	"database/sql"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/clause"
)

// NewGORM returns a repository on GORM and PostgreSQL.
//
// In a handler, GORM makes each write a savepoint, which can cost round trips. To save them, give your handlers
// orm.Session(&gorm.Session{SkipDefaultTransaction: true}). Leave that option off for HTTP requests, whose writes would not
// be atomic. The handler must then return the error of every write, or wrap that write in GORM's Transaction. An ignored
// error fails the attempt on PostgreSQL. On other databases, it can let part of the failed write commit, if that write has
// GORM hooks, associations or batches.
func NewGORM(db *sql.DB, config *gorm.Config) (Stocks, error) {
	orm, err := gorm.Open(postgres.New(postgres.Config{Conn: db}), config)
	if err != nil {
		return nil, err
	}
	return gormStocks{orm}, nil
}

type gormStocks struct{ db *gorm.DB }

func (s gormStocks) Add(ctx context.Context, product string, quantity int) error {
	return s.db.WithContext(ctx).Create(&stock{product, quantity}).Error
}

func (s gormStocks) Lock(ctx context.Context, product string) (int, error) {
	row := stock{Product: product}
	err := s.db.WithContext(ctx).Clauses(clause.Locking{Strength: clause.LockingStrengthUpdate}).Take(&row).Error
	return row.Quantity, err
}

func (s gormStocks) Set(ctx context.Context, product string, quantity int) error {
	return s.db.WithContext(ctx).Model(&stock{Product: product}).Update("quantity", quantity).Error
}

func (s gormStocks) InTx(ctx context.Context, work Work) error {
	return s.db.WithContext(ctx).Transaction(func(tx *gorm.DB) error { return work(ctx, gormStocks{tx}) })
}
