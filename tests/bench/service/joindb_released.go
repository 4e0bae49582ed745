//go:build nojoindb

package main

import (
	"context"
	"database/sql"

	"github.com/ThreeDotsLabs/watermill/message"
)

const noJoinDB = "this release has no JoinDB, and its modules may lack GORM"

func joinDB(*sql.DB) *sql.DB                                      { panic(noJoinDB) }
func (s *service) gormHandler() message.NoPublishHandlerFunc      { panic(noJoinDB) }
func (s *service) gormWorker() func(context.Context, event) error { panic(noJoinDB) }
