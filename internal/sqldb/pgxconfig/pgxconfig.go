// Package pgxconfig gives a config of pgx its default connect timeout, for pgxstore and the command held.
package pgxconfig

import (
	"time"

	"github.com/jackc/pgx/v5/pgconn"
)

const (
	// singleServerTimeout is also pgxpool's default. It lets a sleeping database wake up. Some limit is needed, because
	// database/sql refills a full pool from one goroutine, without a deadline, and one unanswered login would block that.
	singleServerTimeout = 2 * time.Minute

	// skippedServersTimeout is shared by all servers before the last. The store waits 30 s for a connection, and must
	// reach the last server within that time.
	skippedServersTimeout = 20 * time.Second

	// minServerTimeout leaves a healthy server enough time, however many servers there are.
	minServerTimeout = 2 * time.Second
)

// LimitConnects limits the login at each address, unless config has a limit already. Without one, pgx spends a caller's
// whole deadline on a machine that is lost, and never tries the next server.
func LimitConnects(config *pgconn.Config) {
	switch servers := CountServers(config); {
	case config.ConnectTimeout != 0:
	case servers == 1:
		config.ConnectTimeout = singleServerTimeout
	default:
		config.ConnectTimeout = max(skippedServersTimeout/time.Duration(servers-1), minServerTimeout)
	}
}

// CountServers counts the servers that config names. It ignores fallbacks that differ only in TLS, which pgx adds for
// sslmode=prefer.
func CountServers(config *pgconn.Config) int {
	servers := map[pgconn.FallbackConfig]bool{{Host: config.Host, Port: config.Port}: true}
	for _, other := range config.Fallbacks {
		servers[pgconn.FallbackConfig{Host: other.Host, Port: other.Port}] = true
	}
	return len(servers)
}
