package core

import (
	"context"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// MigrateWith migrates db as a release would whose steps are the first one and then those of later.
func MigrateWith(ctx context.Context, db *sqldb.Database, later ...string) (*Store, error) {
	steps := schemaSteps(db.Dialect)[:1]
	for _, ddl := range later {
		steps = append(steps, schemaStep{number: len(steps) + 1, ddl: ddl})
	}
	s := &Store{db: db}
	s.registry = s.newRegistry()
	return s, s.migrate(ctx, steps)
}
