// Package outbox stores outputs in transactions and publishes them after the commit.
package outbox

import (
	"context"
	"sync"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/membership"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const claimTimeout = 5 * time.Second

// Store is implemented by *core.Store.
type Store interface{ OutputTable() *Table }

// TableConfig is what a [Table] needs from its store.
type TableConfig struct {
	DB       *sqldb.Database
	Registry *membership.Registry
	Now      func() time.Time
	MariaDB  bool
	Locking  string
}

// Table is the table output_messages.
type Table struct {
	db       *sqldb.Database
	registry *membership.Registry
	now      func() time.Time
	claims   claimQueries
	outboxes sync.Map
}

type claimQueries struct {
	output, waiting, forget, allWaiting sqldb.Statement
	outputs, outputRow, allOutputs      string
}

// OpenTable prepares the table's statements.
func OpenTable(ctx context.Context, c TableConfig) (*Table, error) {
	t := &Table{db: c.DB, registry: c.Registry, now: c.Now}
	q := &t.claims
	q.setOutputs(c.DB, c.MariaDB, c.Locking)
	q.forget.Text = c.DB.Bind(c.DB.Dialect.ChangeRows("{output_messages}", "number", ""))
	return t, sqldb.Prepare(ctx, c.DB.DB, c.DB.Dialect, &q.waiting, &q.output, &q.allWaiting, &q.forget)
}
