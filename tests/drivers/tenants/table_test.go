package tenants_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

// technique is how a service tells the database its tenant.
type technique struct {
	setBy   setter
	setting string // a setting of PostgreSQL, or "@tenant" or "USE" on MySQL
	hook    string // A pgxpool's hook sets the context's tenant. MySQL's ResetSession only clears the tenant.
}

// setter is what gives a handler its tenant.
type setter string

const (
	byMiddleware setter = "InTransaction"
	byEachStep   setter = "steps"
	byHook       setter = "hook"        // A router middleware puts the tenant into the context.
	bySubscriber setter = "KeepContext" // The subscriber puts the tenant into the context, for the hook.
)

// techniques are those that the guide allows on a shared pool. The suite tests/drivers/scaling has a store per tenant.
var techniques = []technique{
	{byMiddleware, "app.tenant", ""},
	{byMiddleware, "app.tenant", "PrepareConn"},
	{byMiddleware, "role", ""},
	{byMiddleware, "search_path", ""},
	{byEachStep, "app.tenant", ""},
	{byHook, "app.tenant", "PrepareConn"},
	{byHook, "app.tenant", "BeforeAcquire"},
	{byHook, "role", "PrepareConn"},
	{byHook, "search_path", "PrepareConn"},
	{bySubscriber, "app.tenant", "PrepareConn"},
	{byMiddleware, "@tenant", ""},
	{byMiddleware, "@tenant", "ResetSession"},
	{byMiddleware, "USE", ""},
	{byMiddleware, "USE", "ResetSession"},
}

func (how technique) isOnMySQL() bool     { return how.setting == "@tenant" || how.setting == "USE" }
func (how technique) hasTenantHook() bool { return how.hook != "" && !how.isOnMySQL() }

func (how technique) ways() []way {
	switch {
	case how.isOnMySQL():
		return mysqlWays
	case how.hasTenantHook():
		return pgxpoolWays
	default:
		return postgresWays
	}
}

// modes returns "middlewares", and the options of the plugin under which the guide allows the technique.
func (how technique) modes() []string {
	modes := []string{"middlewares", "plugin", "Concurrency", "ChainTransactions"}
	if how.setBy == byHook || how.setBy == bySubscriber {
		return modes
	}
	return append(modes, "Groups", "Batch")
}

// shortForm has each setter, hook and mode. Its requests on Open+JoinDB would wait at a limit of the store's sql.DB.
var shortForm = []string{
	"InTransaction,app.tenant/OpenDB+JoinDB/middlewares",
	"InTransaction,app.tenant/PgBouncer+JoinPool/ChainTransactions",
	"InTransaction,app.tenant,PrepareConn/Open+JoinPool/Groups",
	"steps,app.tenant/stdlib+RunInTx/Batch",
	"hook,app.tenant,PrepareConn/Open+JoinPool/middlewares",
	"hook,app.tenant,BeforeAcquire/Open+JoinDB/Concurrency",
	"KeepContext,app.tenant,PrepareConn/OpenDBFromPool+JoinDB/plugin",
	"InTransaction,@tenant/MySQL+RunInTx/Groups",
	"InTransaction,USE,ResetSession/MySQL+JoinDB/middlewares",
}

func TestEachStatementRunsAsItsOwnTenantOnAFullPool(t *testing.T) {
	t.Parallel()
	var names []string
	for _, how := range techniques {
		label := strings.TrimSuffix(fmt.Sprintf("%s,%s,%s", how.setBy, how.setting, how.hook), ",")
		for _, w := range how.ways() {
			for _, mode := range how.modes() {
				name := fmt.Sprintf("%s/%s/%s", label, w, mode)
				if !need.Long() && !slices.Contains(shortForm, name) {
					continue
				}
				names = append(names, name)
				t.Run(name, func(t *testing.T) {
					t.Parallel()
					c := &cell{site: newSite(t, how, w)}
					c.run(mode)
					assert.Empty(t, c.wrong)
				})
			}
		}
	}
	assert.Subset(t, names, shortForm)
}

// cell is one run of the table.
type cell struct {
	*site
	committed atomic.Int64
	tried     sync.Map    // the UUIDs of the messages that have had an attempt
	firstIn   sync.Map    // the UUID of each transaction's first message
	hasShared atomic.Bool // Two messages have run in one transaction.
}

func (c *cell) run(mode string) {
	const shards, eventsPerRound, maxEvents = 3, 30, 90
	broker, router := aheadtest.New(shards), c.newRouter(mode)
	handle := c.handle
	if mode == "Batch" {
		handle = middleware.Batch(c.handleEach)
	}
	router.AddConsumerHandler("stock", "orders", broker, handle)
	defer routers.Run(c, router)()
	defer repeat(2*poolSize, c.request)()

	// Transaction groups shrink on a busy machine, so messages may share one only in a later round, or never.
	lacksGroup := func() bool { return mode == "Groups" && !c.hasShared.Load() }
	for sent := 0; sent == 0 || lacksGroup() && sent < maxEvents; {
		for range eventsPerRound {
			sent++
			msg := newEvent(c.tenants[sent%len(c.tenants)], strconv.Itoa(sent), strconv.Itoa(sent))
			msg.Metadata.Set("fault", map[int]string{13: "error", 17: "cancel", 21: "error", 24: "cancel"}[sent])
			broker.Add(sent%shards, msg)
		}
		app.Await(c.T, "every event's commit", func() bool { return c.committed.Load() >= int64(sent) })
	}
	if lacksGroup() {
		c.Log("no messages have shared a transaction")
	}
}

// newRouter returns a router that retries soon. The plugin holds a failed message at once.
func (s *site) newRouter(mode string) *message.Router {
	router, log := message.NewDefaultRouter(nil), middleware.Logger(logs.ToTest(s))
	options, plainOptions := []middleware.PluginOption{log, middleware.AnyOrder()}, []middleware.DeduplicationOption{log}
	switch s.setBy {
	case byMiddleware:
		setTenant := middleware.InTransaction(s.setInTransaction)
		options, plainOptions = append(options, setTenant), append(plainOptions, setTenant)
	case byHook:
		router.AddMiddleware(tenantInContext)
	case bySubscriber:
		router.AddSubscriberDecorators(message.MessageTransformSubscriberDecorator(copyTenantToContext))
	}

	switch mode {
	case "middlewares":
		router.AddMiddleware(
			must(middleware.NewFailureHandling(s.store, discard{}, nil, "poison", log)),
			must(middleware.NewPartitioning(ordering.FromMetadata("order_id"), middleware.Concurrency(16), log)),
			cancellable,
			must(middleware.NewDeduplication(s.store, app.Key, plainOptions...)),
		)
		return router
	case "Concurrency":
		options = append(options, middleware.Concurrency(16))
	case "ChainTransactions":
		options = append(options, middleware.ChainTransactions())
	case "Groups", "Batch":
		options = append(options, middleware.Groups(10))
	}
	if s.setBy == bySubscriber {
		options = append(options, middleware.KeepContext("tenant", tenantOf, withTenant))
	}
	retry := middleware.Retry(middleware.RetryPolicy{ImmediateAttempts: 1, InitialBackoff: 10 * time.Millisecond})
	router.AddMiddleware(cancellable)
	router.AddPlugin(middleware.Deduplicate(s.store, app.Key, append(options, retry)...))
	return router
}

func (c *cell) handle(msg *message.Message) error {
	ctx, tenant := msg.Context(), msg.Metadata.Get("tenant")
	if first, _ := c.firstIn.LoadOrStore(middleware.Tx(ctx), msg.UUID); first != msg.UUID {
		c.hasShared.Store(true)
	}
	if err := c.checkHandler(ctx, tenant); err != nil {
		return err
	}
	if _, isRetry := c.tried.LoadOrStore(msg.UUID, true); !isRetry {
		switch msg.Metadata.Get("fault") {
		case "error":
			return errOnPurpose
		case "cancel":
			return cancelAttempt(ctx)
		}
	}
	middleware.AfterCommit(ctx, func() {
		assert.NoError(c, c.checkOutside("AfterCommit", tenant))
		c.committed.Add(1)
	})
	if err := c.publish(ctx); err != nil {
		return err
	}
	// The library's own statement, which has stored the output, must not have changed the tenant.
	return c.checkHandler(ctx, tenant)
}

func (c *cell) handleEach(_ context.Context, batch []*message.Message) error {
	for _, msg := range batch {
		if err := c.handle(msg); err != nil {
			return err
		}
	}
	return nil
}

func (c *cell) checkHandler(ctx context.Context, tenant string) error {
	if c.setBy == byEachStep {
		return c.setAndCheck(ctx, "step", tenant)
	}
	if err := c.check(ctx, c.db.query, "handler", tenant); err != nil {
		return err
	}
	return c.db.inTx(ctx, func(query queryFunc) error { return c.check(ctx, query, "step", tenant) })
}

func (c *cell) request(turn int) {
	tenant := c.tenants[turn%len(c.tenants)]
	ctx := withTenant(context.Background(), tenant)
	// Occupying a connection keeps the pool full, and costs no processor time.
	occupy := func(queryFunc) error {
		time.Sleep(10 * time.Millisecond)
		return nil
	}
	assert.NoError(c, errors.Join(c.checkOutside("request", tenant), c.publish(ctx), c.db.inTx(ctx, occupy)))
}
