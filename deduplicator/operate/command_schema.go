package operate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
)

// schemaOptions are the flags of held schema.
type schemaOptions struct {
	from            int
	dialect, prefix string
	retention       time.Duration
	partitions      bool
}

var schemaCommand = command{
	name: "schema", section: tools, summary: "print the migration SQL",
	details:   "It does not connect. Inside a service, the flags default to the options of deduplicator.Open.",
	arguments: noArguments("schema takes no arguments; give the first step with --from"),
	flags: []flagSpec{
		valueFlag("from", "STEP", "the first step (default 1)", func(o *options, value string) (err error) {
			o.schema.from, err = parseInt(value)
			return err
		}),
		textFlag("dialect", "NAME", "postgresql, mysql or sqlite", func(o *options) *string { return &o.schema.dialect }),
		textFlag("prefix", "TEXT", "as deduplicator.Prefix", func(o *options) *string { return &o.schema.prefix }),
		valueFlag("retention", "DURATION", "as deduplicator.Retention, such as 720h", setRetention),
		boolFlag("partitions", "as deduplicator.Partitions", func(o *options) *bool { return &o.schema.partitions }),
	},
	defaults: (*terminal).schemaDefaults,
	needs:    nothing,
	run:      (*terminal).printSchema,
}

// schemaDefaults takes the defaults from the store, if there is one.
func (t *terminal) schemaDefaults() {
	t.schema.from = 1
	if t.store == nil {
		return
	}
	config := core.ConfigOf(t.store)
	t.schema.dialect, t.schema.prefix = string(t.store.Database().Dialect), config.Prefix
	t.schema.retention, t.schema.partitions = config.Retention, config.Partitions
}

func setRetention(o *options, value string) (err error) {
	o.schema.retention, err = time.ParseDuration(value)
	if err != nil {
		return errors.New("give it in hours, such as 720h for 30 days")
	}
	return nil
}

var dialectAliases = map[string]deduplicator.Dialect{
	"postgres": deduplicator.PostgreSQL, "mariadb": deduplicator.MySQL, "sqlite3": deduplicator.SQLite,
}

// printSchema needs no database.
func (t *terminal) printSchema(context.Context) error {
	o := t.schema
	if o.dialect == "" {
		return fmt.Errorf("%w: schema needs --dialect postgresql, mysql or sqlite", errUsage)
	}
	opts := []deduplicator.Option{deduplicator.Prefix(o.prefix)}
	if o.retention != 0 {
		opts = append(opts, deduplicator.Retention(o.retention))
	}
	if o.partitions {
		opts = append(opts, deduplicator.Partitions())
	}
	script, err := deduplicator.SchemaFrom(cmp.Or(dialectAliases[o.dialect], deduplicator.Dialect(o.dialect)), o.from, opts...)
	if err != nil {
		return fmt.Errorf("%w: %w", errUsage, err)
	}
	_, err = fmt.Fprint(t.out, script)
	return err
}
