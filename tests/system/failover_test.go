package system_test

import (
	"database/sql"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// V23, V43: the primary dies under load and its standby takes over. The service goes on with the
// new one. If commits were lost, the events are published again and take effect: a process that
// remembered their keys would drop them.
func TestV23V43_StandbyTakesOver(t *testing.T) {
	t.Parallel()
	for _, synchronous := range []bool{true, false} {
		t.Run("synchronous "+strconv.FormatBool(synchronous), func(t *testing.T) {
			t.Parallel()
			f := newFailover(t)
			if synchronous {
				f.exec(f.primary, "ALTER SYSTEM SET synchronous_standby_names = '*'", "SELECT pg_reload_conf()")
				f.await("true", f.primary, "SELECT EXISTS (SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync')")
			}
			events := int(env.Number(t, "FAILOVER_EVENTS", 1500))
			published := f.publish(events)
			f.await("true", f.primary, "SELECT COUNT(*) > "+strconv.Itoa(events/4)+" FROM effects")
			if !synchronous { // what is committed from now on is lost
				f.exec(f.standby, "ALTER SYSTEM SET primary_conninfo = ''", "SELECT pg_reload_conf()")
				f.await("true", f.primary, "SELECT COUNT(*) > "+strconv.Itoa(events/2)+" FROM effects")
			}
			if err := f.primary.Kill(); err != nil {
				t.Fatal(err)
			}
			f.exec(f.standby, "SELECT pg_promote()")
			published.Wait()

			lost := events - f.effects()
			if synchronous != (lost == 0) {
				t.Errorf("%d of %d effects are lost", lost, events)
			}
			f.publish(events).Wait()
			if n := f.effects(); n != events {
				t.Errorf("%d effects after the events came again, want %d", n, events)
			}
		})
	}
}

const failoverShards = 16

// failover is a service on PostgreSQL with a standby.
type failover struct {
	*testing.T
	primary, standby *services.Instance
	db               *sql.DB // of the service
	broker           *gochannel.GoChannel
}

func newFailover(t *testing.T) *failover {
	t.Helper()
	f := &failover{T: t, primary: services.NewInstance(t, services.Postgres)}
	f.standby = services.NewInstance(t, services.Standby, f.primary)
	f.db = check(sql.Open("pgx", strings.Replace(f.primary.Value(), f.primary.Addr(), f.primary.Addr()+","+f.standby.Addr(), 1)+"&target_session_attrs=read-write"))(t)
	t.Cleanup(func() { _ = f.db.Close() })
	f.db.SetMaxOpenConns(failoverShards)
	f.exec(f.primary, "CREATE TABLE effects (id text)")

	store := check(deduplicator.Open(t.Context(), f.db))(t)
	router := check(message.NewRouter(message.RouterConfig{}, watermill.NopLogger{}))(t)
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder()))
	f.broker = gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
	for shard := range failoverShards {
		name := strconv.Itoa(shard)
		router.AddConsumerHandler(name, name, f.broker, func(msg *message.Message) error {
			_, err := middleware.Tx(msg.Context()).Exec("INSERT INTO effects VALUES ($1)", msg.UUID)
			return err
		})
	}
	routers.Run(t, router)
	return f
}

// publish sends events to all shards. It is done when they are acknowledged.
func (f *failover) publish(events int) *sync.WaitGroup {
	var running sync.WaitGroup
	for shard := range failoverShards {
		running.Go(func() {
			for i := shard; i < events; i += failoverShards {
				if err := f.broker.Publish(strconv.Itoa(shard), message.NewMessage(strconv.Itoa(i), nil)); err != nil {
					f.Error(err)
				}
			}
		})
	}
	return &running
}

// effects counts them, and checks that none is there twice.
func (f *failover) effects() (n int) {
	f.Helper()
	twice := 0
	if err := f.db.QueryRow("SELECT COUNT(DISTINCT id), COUNT(*) - COUNT(DISTINCT id) FROM effects").Scan(&n, &twice); err != nil || twice > 0 {
		f.Errorf("%d effects are doubled; error %v", twice, err)
	}
	return n
}

// exec runs statements on one of the servers.
func (f *failover) exec(server *services.Instance, statements ...string) {
	f.Helper()
	for _, statement := range statements {
		f.ask(server, statement)
	}
}

func (f *failover) ask(server *services.Instance, query string) (answer string) {
	f.Helper()
	db := check(sql.Open("pgx", server.Value()))(f.T)
	defer db.Close() //nolint:errcheck // nothing is left open
	rows := check(db.QueryContext(f.Context(), query))(f.T)
	defer rows.Close() //nolint:errcheck // rows.Err has the error of reading
	if rows.Next() {
		_ = rows.Scan(&answer)
	}
	if err := rows.Err(); err != nil {
		f.Fatalf("%s: %v", query, err)
	}
	return answer
}

func (f *failover) await(want string, server *services.Instance, query string) {
	f.Helper()
	for deadline := time.Now().Add(time.Minute); f.ask(server, query) != want; time.Sleep(10 * time.Millisecond) {
		if time.Now().After(deadline) {
			f.Fatalf("%s is not %s", query, want)
		}
	}
}
