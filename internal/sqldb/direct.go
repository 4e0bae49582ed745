package sqldb

import (
	"context"
	"database/sql"
	"time"
)

const backendQuery = "SELECT pg_backend_pid()"

// Direct reports whether each connection of db is known to keep its own PostgreSQL session between transactions, which
// it does not behind a pooler.
func Direct(ctx context.Context, db *sql.DB) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, pingLimit)
	defer cancel()
	first, err := Reserve(ctx, db)
	if err != nil {
		return false, err
	}
	defer first.Release()
	if first.pgx != nil { // At login a pooler announces a process id of its own making.
		var backend uint32
		err := first.conn.QueryRowContext(ctx, backendQuery).Scan(&backend)
		return backend == first.pgx.PID(), err
	}
	if db.Stats().MaxOpenConnections == 1 {
		return false, nil
	}
	wait, stop := context.WithTimeout(ctx, 5*time.Second)
	defer stop()
	second, err := db.Conn(wait)
	if err != nil {
		return false, ctx.Err() // With one connection there is no way to know.
	}
	defer second.Close() //nolint:errcheck // It only returns the connection.
	return keepSessions(ctx, [2]*sql.Conn{first.conn, second})
}

// keepSessions reports whether two connections stay on two different backends. A pooler either reuses the backend that
// was freed last or rotates through them, and the uneven turns reveal both.
func keepSessions(ctx context.Context, conns [2]*sql.Conn) (bool, error) {
	var backends [2]int
	for turn := range 24 {
		own := turn % 3 % 2
		var backend int
		if err := conns[own].QueryRowContext(ctx, backendQuery).Scan(&backend); err != nil {
			return false, err
		}
		moved := backends[own] != 0 && backend != backends[own]
		if moved || backend == backends[1-own] {
			return false, nil
		}
		backends[own] = backend
	}
	return true, nil
}
