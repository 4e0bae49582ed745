package preflight

import (
	"context"
	"fmt"

	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/schema"
)

// On Citus a message must commit on one node, so the store and the handlers' tables share a distributed schema.

// checkCitusNode refuses a connection to a worker node of Citus. It must run before any table is created.
func (c *checker) checkCitusNode(ctx context.Context) error {
	if !sqldb.IsCitus(c.db) {
		return nil
	}
	c.server.LockWait = 0 // The coordinator's lock_timeout does not bound a wait on a worker.
	var isWorker bool
	err := c.db.QueryRowContext(ctx, "SELECT groupid <> 0 FROM pg_dist_local_group").Scan(&isWorker)
	if isWorker {
		return sqldb.Refusal("the server is a worker of Citus, which has local tables and row numbers of its own, so " +
			"effects would be repeated or reordered; connect to the coordinator")
	}
	return err
}

// citusLayout is where Citus keeps the store's tables.
type citusLayout struct {
	sharded   []string // split by a column
	scattered []string // on the coordinator or on all nodes
	groups    map[int]bool
}

// checkCitusLayout refuses tables of the store that are split into shards, and warns if a message may need several nodes.
//
// These layouts are unsafe, and only the first two can be seen here:
//   - The store is in plain tables, and handlers write distributed ones. If the coordinator fails during a commit, the
//     effect is applied twice.
//   - The store is in Citus's local or reference tables, and handlers write distributed ones. If a worker restarts
//     during a commit, the effect stays invisible for up to a minute, and the entity's next event runs without seeing
//     it.
//   - The store is in a distributed schema, and handlers write tables on another node, with the same result.
//   - The store is in a distributed schema, and handlers write plain tables. If the coordinator fails during a commit,
//     the effect is lost.
func (c *checker) checkCitusLayout(ctx context.Context) error {
	if !sqldb.IsCitus(c.db) {
		return nil
	}
	layout, err := c.citusLayout(ctx)
	if err != nil {
		return sqldb.Unusable(err)
	}
	const remedy = "put the store and the tables of its handlers into one schema, and run citus_schema_distribute on it " +
		"(see docs/operations/hosted.md#citus)"
	if len(layout.sharded) > 0 {
		return fmt.Errorf("%w: Citus distributes %s by a column, and the store can neither keep order nor delete old "+
			"rows across shards; run undistribute_table, then %s", errs.ErrSchema, tableList(layout.sharded), remedy)
	}
	// Truncating a partition of old keys would lock that partition on every node.
	if c.options.Partitions && len(layout.groups) > 0 {
		return fmt.Errorf("%w: Partitions: they cannot be truncated in a distributed schema of Citus; leave the option "+
			"out, and Retention deletes old keys", errs.ErrInvalidOption)
	}
	if len(layout.scattered) == 0 && len(layout.groups) == 1 {
		return nil
	}
	var usesWorkers bool
	err = c.db.QueryRowContext(ctx, "SELECT EXISTS (SELECT FROM pg_dist_placement WHERE groupid <> 0)").Scan(&usesWorkers)
	if err != nil {
		return sqldb.Unusable(err)
	}
	if !usesWorkers {
		return nil
	}
	problem := "the store's tables are not colocated"
	if len(layout.scattered) > 0 {
		problem = "Citus has tables on its workers, and no distributed schema has the store's " + tableList(layout.scattered)
	}
	c.warn(problem + ": if a handler writes on another node than the one with its key, a crash or a lost response " +
		"can repeat or reorder effects; " + remedy)
	return nil
}

func (c *checker) citusLayout(ctx context.Context) (citusLayout, error) {
	var names, qualified []string
	for _, table := range schema.Tables(c.db.Dialect, c.step) {
		names, qualified = append(names, c.db.Prefix+table), append(qualified, c.db.Table(table))
	}
	// A table of a distributed schema has no distribution column, is not replicated, and has a colocation group.
	const query = "SELECT name, COALESCE(partmethod <> 'n', false), COALESCE(CASE repmodel WHEN 's' THEN colocationid END, 0)" +
		" FROM unnest(CAST($1 AS text[]), CAST($2 AS text[])) AS t (name, qualified)" +
		" LEFT JOIN pg_dist_partition ON logicalrelid = to_regclass(qualified) ORDER BY name"
	layout := citusLayout{groups: map[int]bool{}}
	rows, err := c.db.QueryContext(ctx, query, sqldb.Texts(names), sqldb.Texts(qualified))
	err = sqldb.EachRow(rows, err, func() error {
		var name string
		var isSharded bool
		var group int
		err := rows.Scan(&name, &isSharded, &group)
		switch {
		case isSharded:
			layout.sharded = append(layout.sharded, name)
		case group == 0:
			layout.scattered = append(layout.scattered, name)
		default:
			layout.groups[group] = true
		}
		return err
	})
	return layout, err
}
