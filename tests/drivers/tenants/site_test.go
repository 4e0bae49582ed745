package tenants_test

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// site is a service with a database of its own. It counts the statements that run as a wrong tenant.
type site struct {
	*testing.T
	technique
	database *testdb.Database
	tenants  []string // The first is empty, for messages and requests that have no tenant.
	store    *deduplicator.Store
	db       repository
	outbox   message.Publisher

	mu    sync.Mutex
	wrong map[string]int
}

func newSite(t *testing.T, how technique, w way) *site {
	server := testdb.PGX
	if how.isOnMySQL() {
		server = testdb.MySQL
	}
	s := &site{T: t, technique: how, database: testdb.Create(t, server), tenants: []string{""}, wrong: map[string]int{}}
	admin := s.database.Open(t)
	for i := range 4 {
		tenant := fmt.Sprint(s.database.Name, "_", i)
		switch s.setting {
		case "role":
			createRole(t, admin, tenant, s.database.Name)
		case "USE":
			tenant = testdb.Create(t, server).Name
		}
		s.tenants = append(s.tenants, tenant)
	}
	s.store, s.db = s.open(w)
	if s.setting == "role" && s.hasTenantHook() {
		testdb.Exec(t, admin, "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA "+s.database.Name+" TO PUBLIC")
	}
	s.outbox = deduplicator.NewOutbox(s.store, discard{}).SharedPublisher()
	return s
}

// createRole creates a role that may use a schema, until the end of t. Its password is its name.
func createRole(t *testing.T, admin *sql.DB, role, schema string) {
	testdb.Exec(t, admin, fmt.Sprintf("CREATE ROLE %s LOGIN PASSWORD '%[1]s'; GRANT ALL ON SCHEMA %s TO %[1]s", role, schema))
	t.Cleanup(func() {
		_, err := admin.Exec("DROP OWNED BY " + role + "; DROP ROLE " + role)
		assert.NoError(t, err)
	})
}

// scope is how long a setting of PostgreSQL lasts. Those of MySQL always last for the session.
type scope bool

const forSession, forTransaction scope = false, true

const noTenant = ""

// set returns the statement that sets a tenant. An empty tenant clears the setting.
func (s *site) set(tenant string, lasts scope) string {
	switch s.setting {
	case "@tenant":
		return "SET @tenant = '" + tenant + "'"
	case "USE":
		return "USE " + cmp.Or(tenant, s.database.Name)
	case "search_path":
		tenant = cmp.Or(tenant, s.database.Name)
	case "role":
		tenant = cmp.Or(tenant, "none")
	}
	return fmt.Sprintf("SELECT set_config('%s', '%s', %t)", s.setting, tenant, lasts)
}

// check asks the database for the current tenant, and counts a wrong one.
func (s *site) check(ctx context.Context, query queryFunc, who, want string) error {
	onMySQL := map[string]string{"@tenant": "SELECT @tenant", "USE": "SELECT DATABASE()"}
	got, err := query(ctx, cmp.Or(onMySQL[s.setting], "SELECT current_setting('"+s.setting+"', true)"))
	if !slices.Contains(s.tenants, got) {
		got = ""
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case err != nil, got == want:
	case got == "":
		s.wrong[who+" without its tenant"]++
	default:
		s.wrong[who+" as another tenant"]++
	}
	return err
}

// asTenant runs work after setting the tenant in the transaction of query. On MySQL it resets the tenant afterwards,
// unless a hook does that.
func (s *site) asTenant(ctx context.Context, query queryFunc, tenant string, work func() error) (err error) {
	if s.isOnMySQL() && s.hook == "" {
		defer func() {
			_, resetErr := query(context.WithoutCancel(ctx), s.set(noTenant, forSession))
			err = cmp.Or(err, resetErr)
		}()
	}
	if _, err := query(ctx, s.set(tenant, forTransaction)); err != nil {
		return err
	}
	return work()
}

// setInTransaction is the guide's middleware, adapted to the settings for which the guide has no sample.
func (s *site) setInTransaction(next message.HandlerFunc) message.HandlerFunc {
	switch {
	case s.setting == "app.tenant":
		return setTenant(next)
	case s.setting == "@tenant" && s.hook == "":
		return setMySQLTenant(next)
	}
	return func(msg *message.Message) (outputs []*message.Message, err error) {
		err = s.asTenant(msg.Context(), queryOn(middleware.Tx(msg.Context())), msg.Metadata.Get("tenant"), func() error {
			outputs, err = next(msg)
			return err
		})
		return outputs, err
	}
}

// setAndCheck is a repository that sets the tenant in a transaction of its own.
func (s *site) setAndCheck(ctx context.Context, who, tenant string) error {
	return s.db.inTx(ctx, func(query queryFunc) error {
		return s.asTenant(ctx, query, tenant, func() error { return s.check(ctx, query, who, tenant) })
	})
}

// checkOutside checks code that runs outside a message's transaction. Without a tenant it sets nothing, and so finds
// what others have left on its connection.
func (s *site) checkOutside(who, tenant string) error {
	ctx := withTenant(context.Background(), tenant)
	if s.hasTenantHook() || tenant == "" {
		return s.check(ctx, s.db.query, who, tenant)
	}
	return s.setAndCheck(ctx, who, tenant)
}

func (s *site) publish(ctx context.Context) error {
	return s.outbox.Publish("out", message.NewMessageWithContext(ctx, watermill.NewUUID(), nil))
}

type discard struct{}

func (discard) Publish(string, ...*message.Message) error { return nil }
func (discard) Close() error                              { return nil }

func newEvent(tenant, orderID, eventID string) *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), []byte("{}"))
	msg.Metadata = message.Metadata{
		"tenant": tenant, "order_id": orderID, "event_id": eventID, ordering.PartitionKeyMetadata: tenant + "/" + orderID,
	}
	return msg
}

type (
	tenantKey struct{}
	cancelKey struct{}
)

func withTenant(ctx context.Context, tenant string) context.Context {
	return context.WithValue(ctx, tenantKey{}, tenant)
}

func tenantOf(ctx context.Context) string {
	tenant, _ := ctx.Value(tenantKey{}).(string)
	return tenant
}

func copyTenantToContext(msg *message.Message) {
	msg.SetContext(withTenant(msg.Context(), msg.Metadata.Get("tenant")))
}

func tenantInContext(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		copyTenantToContext(msg)
		return next(msg)
	}
}

// cancellable lets a handler call cancelAttempt, which stands for a timeout at a chosen moment.
func cancellable(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		defer msg.SetContext(msg.Context())
		ctx, cancel := context.WithCancel(msg.Context())
		defer cancel()
		msg.SetContext(context.WithValue(ctx, cancelKey{}, cancel))
		return next(msg)
	}
}

var errOnPurpose = errors.New("the attempt fails on purpose")

func cancelAttempt(ctx context.Context) error {
	ctx.Value(cancelKey{}).(context.CancelFunc)()
	return errOnPurpose
}

// repeat calls work over and over on each of n goroutines, until stop is called.
func repeat(n int, work func(turn int)) (stop func()) {
	var isStopped atomic.Bool
	var running sync.WaitGroup
	for first := range n {
		running.Go(func() {
			for turn := first; !isStopped.Load(); turn++ {
				work(turn)
			}
		})
	}
	return func() {
		isStopped.Store(true)
		running.Wait()
	}
}
