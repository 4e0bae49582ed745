package sqlshard_test

import (
	"context"
	"crypto/rand"
	"strings"
	"testing"

	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
)

func TestSchemaRefusesSQLite(t *testing.T) {
	t.Parallel()
	_, err := sqlshard.Schema(sqlshard.Dialect(sqldb.SQLite))
	require.ErrorIs(t, err, ordering.ErrInvalidOption)
}

// The permissions are those of docs/brokers/sql.md.
var (
	publisherNeeds  = privileges{onShards: "SELECT, INSERT, UPDATE", onGroups: "SELECT", onMessages: "SELECT, INSERT"}
	subscriberNeeds = privileges{onShards: "SELECT, INSERT", onGroups: "SELECT, INSERT, UPDATE", onMessages: "SELECT, DELETE"}
)

func TestSchemaAndLeastPermissionsSuffice(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		schema, err := sqlshard.Schema(sqlshard.Dialect(k.driver.Dialect))
		require.NoError(k, err)
		for statement := range strings.SplitSeq(strings.TrimSuffix(schema+schema, ";\n"), ";") {
			k.exec(statement)
		}
		writer, reader := k.asUserWith(publisherNeeds), k.asUserWith(subscriberNeeds)
		require.NoError(k, k.publisher(writer.config(noGroup)).Publish(topic, event("a", "1")))
		require.Equal(k, []string{"1"}, k.take(reader.subscribe("group"), 1))
		require.Eventually(k, func() bool {
			return k.count("SELECT MAX(acked_offset) FROM sqlshard_groups") == 1
		}, patience, patience/1000)
	})
}

type privileges struct{ onShards, onGroups, onMessages string }

// asUserWith returns the kit for a new user with these privileges on the three tables.
func (k *kit) asUserWith(granted privileges) *kit {
	name := "u" + strings.ToLower(rand.Text())
	limited, server := *k, *k.server
	limited.server, limited.user = &server, name
	drop := "DROP USER " + name
	k.exec("CREATE USER " + name)
	if k.driver.Dialect == sqldb.PostgreSQL {
		var schema string
		require.NoError(k, k.db.QueryRowContext(k.Context(), "SELECT quote_ident(current_schema())").Scan(&schema))
		k.exec("GRANT USAGE ON SCHEMA " + schema + " TO " + name)
		drop = "DROP OWNED BY " + name + "; " + drop
		limited.server = k.server.With(k.T, "role", name)
	} else {
		dsn, err := mysql.ParseDSN(server.DSN)
		require.NoError(k, err)
		dsn.User, dsn.Passwd = name, ""
		server.DSN = dsn.FormatDSN()
	}
	k.Cleanup(func() {
		_, err := k.db.ExecContext(context.WithoutCancel(k.Context()), drop)
		require.NoError(k, err)
	})
	k.exec("GRANT " + granted.onShards + " ON sqlshard_shards TO " + name)
	k.exec("GRANT " + granted.onGroups + " ON sqlshard_groups TO " + name)
	k.exec("GRANT " + granted.onMessages + " ON sqlshard_messages TO " + name)
	return &limited
}
