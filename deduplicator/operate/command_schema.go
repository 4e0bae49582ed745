package operate

import (
	"cmp"
	"context"
	"errors"
	"flag"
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

// define takes the defaults from the store, if there is one.
func (o *schemaOptions) define(flags *flag.FlagSet, store *deduplicator.Store) {
	var config core.Config
	var dialect deduplicator.Dialect
	if store != nil {
		config, dialect = core.ConfigOf(store), store.Database().Dialect
	}
	flags.IntVar(&o.from, "from", 1, "")
	flags.StringVar(&o.dialect, "dialect", string(dialect), "")
	flags.StringVar(&o.prefix, "prefix", config.Prefix, "")
	o.retention = config.Retention
	flags.Func("retention", "", func(value string) (err error) {
		o.retention, err = time.ParseDuration(value)
		if err != nil {
			return errors.New("give it in hours, such as 720h for 30 days")
		}
		return nil
	})
	flags.BoolVar(&o.partitions, "partitions", config.Partitions, "")
}

var dialectAliases = map[string]deduplicator.Dialect{
	"postgres": deduplicator.PostgreSQL, "mariadb": deduplicator.MySQL, "sqlite3": deduplicator.SQLite,
}

// printSchema needs no database.
func (t *terminal) printSchema(context.Context) error {
	o := t.schema
	if len(t.IDs) > 0 {
		return fmt.Errorf("%w: schema takes no arguments; give the first step with --from", errUsage)
	}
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
