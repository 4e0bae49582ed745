package main

import (
	"context"
	"database/sql"
	"strconv"

	"github.com/ThreeDotsLabs/watermill/message"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/clause"
	"gorm.io/gorm/logger"
	"gorm.io/gorm/schema"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// stock and journal are GORM's models of the tables with those names.
type (
	stock struct {
		ID                  int64 `gorm:"primaryKey;autoIncrement:false"`
		Sold, Version, Gaps int64
	}
	journal struct{ Entity, Version int64 }
)

// addToStock is [upsertPostgres] for GORM.
var addToStock = clause.OnConflict{
	Columns: []clause.Column{{Name: "id"}},
	DoUpdates: clause.Set{
		assign("gaps", "stock.gaps + abs(stock.version + excluded.sold - excluded.version)"),
		assign("sold", "stock.sold + excluded.sold"),
		assign("version", "excluded.version"),
	},
}

func assign(column, expression string) clause.Assignment {
	return clause.Assignment{Column: clause.Column{Name: column}, Value: gorm.Expr(expression)}
}

// gormHandler is a handler whose GORM is opened on JoinDB.
func (s *service) gormHandler() message.NoPublishHandlerFunc {
	orm := s.openGORM(middleware.JoinDB(s.db))
	return func(msg *message.Message) error { return s.sellWithGORM(orm.WithContext(msg.Context()), msg.Payload) }
}

// gormWorker is the work of a hand-written consumer whose GORM is opened on the pool.
func (s *service) gormWorker() func(context.Context, event) error {
	orm := s.openGORM(s.db)
	return func(ctx context.Context, e event) error { return s.applyWithGORM(orm.WithContext(ctx), e) }
}

func (s *service) openGORM(db *sql.DB) *gorm.DB {
	return must(gorm.Open(postgres.New(postgres.Config{Conn: db}), &gorm.Config{
		SkipDefaultTransaction: s.config.SkipDefaultTransaction,
		NamingStrategy:         schema.NamingStrategy{SingularTable: true},
		Logger:                 logger.Discard, // The default prints slow statements where the benchmark expects numbers.
	}))
}

// sellWithGORM makes one upsert, and an insert for each further write. GORM wraps each of them in a transaction, unless
// orm is a transaction already or has SkipDefaultTransaction.
func (s *service) sellWithGORM(orm *gorm.DB, payload []byte) error {
	sale, err := s.decode(payload)
	if err != nil {
		return err
	}
	if err := orm.Clauses(addToStock).Create(&stock{ID: sale.Entity, Sold: 1, Version: sale.Version}).Error; err != nil {
		return err
	}
	for range s.config.GORMWrites - 1 {
		if err := orm.Create(&journal{Entity: sale.Entity, Version: sale.Version}).Error; err != nil {
			return err
		}
	}
	return nil
}

// applyWithGORM is [service.applyByHand] with RejectStale, in a transaction of GORM that it passes to the writes.
func (s *service) applyWithGORM(orm *gorm.DB, e event) error {
	const insertKey = "INSERT INTO processed_messages (consumer_name, message_key, processed_at) VALUES (?, ?, now())" +
		" ON CONFLICT DO NOTHING"
	const raiseVersion = "INSERT INTO entity_versions (consumer_name, entity, version) VALUES (?, ?, ?)" +
		" ON CONFLICT (consumer_name, entity) DO UPDATE SET version = excluded.version" +
		" WHERE entity_versions.version < excluded.version"
	version := must(strconv.ParseInt(e.version, 10, 64))
	return orm.Transaction(func(tx *gorm.DB) error {
		if result := tx.Exec(insertKey, "stock", e.id); result.Error != nil || result.RowsAffected == 0 {
			return result.Error
		}
		if result := tx.Exec(raiseVersion, "stock", e.entity, version); result.Error != nil || result.RowsAffected == 0 {
			return result.Error
		}
		return s.sellWithGORM(tx, e.payload)
	})
}
