package pgxconfig_test

import (
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/pgxconfig"
)

func TestDefaultConnectTimeoutShrinksWithTheNumberOfServers(t *testing.T) {
	t.Setenv("PGCONNECT_TIMEOUT", "")
	for dsn, want := range map[string]time.Duration{
		"host=a sslmode=disable":            2 * time.Minute,
		"host=a sslmode=prefer":             2 * time.Minute,
		"host=a,b sslmode=prefer":           20 * time.Second,
		"host=a,a port=5432,5433":           20 * time.Second,
		"host=a,b,c":                        10 * time.Second,
		"host=a,b,c,d,e,f,g,h,i,j,k,l,m,n":  2 * time.Second,
		"host=a connect_timeout=600":        10 * time.Minute,
		"host=a,b connect_timeout=1":        time.Second,
		"postgres://a,b?connect_timeout=60": time.Minute,
	} {
		config, err := pgconn.ParseConfig(dsn)
		if err != nil {
			t.Fatal(err)
		}
		if pgxconfig.LimitConnects(config); config.ConnectTimeout != want {
			t.Errorf("%s: the timeout is %v, want %v", dsn, config.ConnectTimeout, want)
		}
	}
}
