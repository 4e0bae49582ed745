package main

import (
	"database/sql"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
)

func (s *service) openDatabase() *sql.DB {
	s.dialer.Delay = s.config.Distance
	if s.config.MariaDB {
		config := must(mysql.ParseDSN(s.config.DSN))
		if s.config.Distance > 0 {
			config.DialFunc = s.dialer.Dial
		}
		return sql.OpenDB(must(mysql.NewConnector(config)))
	}
	config := must(pgx.ParseConfig(s.config.DSN))
	if s.config.Distance > 0 {
		config.DialFunc = s.dialer.Dial
	}
	if s.config.Pipelined {
		return pgxstore.OpenDB(*config)
	}
	return stdlib.OpenDB(*config)
}
