package core_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"sync/atomic"
	"testing"

	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

var errTooManyStatements = &mysql.MySQLError{Number: 1461, Message: "Can't create more than max_prepared_stmt_count statements"}

// crowdedServer refuses to prepare statements while isFull is set. The real limit is global, and would hit other tests.
type crowdedServer struct {
	driver.Connector
	isFull atomic.Bool
}

type mysqlConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ConnPrepareContext
	driver.ExecerContext
	driver.QueryerContext
}

type crowdedConn struct {
	mysqlConn
	server *crowdedServer
}

func (s *crowdedServer) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := s.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return crowdedConn{conn.(mysqlConn), s}, nil
}

func (c crowdedConn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	if c.server.isFull.Load() {
		return nil, errTooManyStatements
	}
	return c.mysqlConn.PrepareContext(ctx, query)
}

type permanentError struct{ error }

func (permanentError) Permanent() bool { return true }
func (e permanentError) Unwrap() error { return e.error }

func TestStoreIsUnavailableOnlyWhileItsServerCanPrepareNoStatement(t *testing.T) {
	t.Parallel()
	config := must(mysql.ParseDSN(testdb.Create(t, testdb.MySQL).DSN))(t)
	server := &crowdedServer{Connector: must(mysql.NewConnector(config))(t)}
	db := sql.OpenDB(server)
	defer func() { noError(t, db.Close()) }()
	store := open(t, db)
	for name, c := range map[string]struct {
		err                      error
		staysFull, isUnavailable bool
	}{
		"other clients have used up the limit":               {errTooManyStatements, true, true},
		"the handler has, or the error is of another server": {errTooManyStatements, false, false},
		"the handler has marked the error":                   {permanentError{errTooManyStatements}, true, false},
		"the handler has failed for another reason":          {sql.ErrNoRows, true, false},
	} {
		_, err := core.StoreOf(store).Process(t.Context(), claimOf(name), func(context.Context, *core.Tx) error {
			server.isFull.Store(c.staysFull)
			return &core.WorkError{Err: c.err}
		})
		server.isFull.Store(false)
		require.ErrorIs(t, err, c.err, name)
		require.Equal(t, c.isUnavailable, core.Raised(err, core.ErrUnavailable), name)
	}
}
