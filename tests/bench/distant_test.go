package bench_test

import (
	"context"
	"database/sql"
	"errors"
	"net"
	"sync/atomic"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// distant is a connection to a server that seems to be further away. A proxy that delays the
// answers would need more of the machine's time than the server.
type distant struct {
	net.Conn
	pause, free func() error
	pauses      *pauses
	asked       atomic.Bool // the next answer is the one to this
}

func (c *distant) Write(b []byte) (int, error) {
	c.asked.Store(true)
	return c.Conn.Write(b)
}

func (c *distant) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if err == nil && c.asked.Swap(false) {
		began := time.Now()
		err = c.pause()
		c.pauses.count.Add(1)
		c.pauses.micros.Add(time.Since(began).Microseconds())
	}
	return n, err
}

func (c *distant) Close() error { return errors.Join(c.Conn.Close(), c.free()) }

// pauses adds up how long answers were really delayed.
type pauses struct{ count, micros atomic.Int64 }

func (r *rig) dial(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	pause, free, err := newPause(r.away)
	if err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return &distant{Conn: conn, pause: pause, free: free, pauses: &r.pauses}, nil
}

// openDistant returns a pool of [distant] connections.
func (r *rig) openDistant() (db *sql.DB) {
	if r.database.Driver.Dialect == sqldb.PostgreSQL {
		config, err := pgx.ParseConfig(r.database.DSN)
		r.check(err)
		config.DialFunc = r.dial
		db = stdlib.OpenDB(*config)
	} else {
		config, err := mysql.ParseDSN(r.database.DSN)
		r.check(err)
		config.DialFunc = r.dial
		connector, err := mysql.NewConnector(config)
		r.check(err)
		db = sql.OpenDB(connector)
	}
	r.Cleanup(func() { r.check(db.Close()) })
	return db
}
