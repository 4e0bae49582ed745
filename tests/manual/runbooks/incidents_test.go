package runbooks_test

import (
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

// Each case causes an incident of docs/operations/incidents.md, and follows that page's steps.
func TestIncidentsEndWithEveryEventAppliedOnce(t *testing.T) {
	t.Parallel()
	poisoned := filepath.Join(t.TempDir(), "poisoned")
	baseline.Go(t, baseline.CurrentRoot(t), "build", "-ldflags=-s", "-o", poisoned, "./ordering/broker/poisoned")
	for _, incident := range []struct {
		name    string
		follow  func(*site)
		brokers []string
	}{
		{"an API is down", apiIsDown, some("rabbitmq", "kafka")},
		{"a message kills the process", messageKillsTheProcess, some("kafka", "rabbitmq")},
		{"one instance loses its database", instanceLosesItsDatabase, some("kafka", "rabbitmq")},
		{"two services share a handler name", servicesShareAHandlerName, some("rabbitmq", "kafka")},
	} {
		for _, brokerName := range incident.brokers {
			t.Run(incident.name+"/"+brokerName, func(t *testing.T) {
				t.Parallel()
				incident.follow(newSite(t, brokerName, poisoned))
			})
		}
	}
}

const waitingMessages = `idempotent_waiting_messages\{.*?\}`

func apiIsDown(s *site) {
	var isDown atomic.Bool
	api := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		if isDown.Load() {
			panic(http.ErrAbortHandler) // closes the connection
		}
	}))
	s.Cleanup(api.Close)
	billing := s.addService("billing", "invoices")
	billing.API = api.URL
	running := s.deploy(billing)
	s.publish(1, 2)
	s.awaitEffects(billing, 2*orders)

	isDown.Store(true)
	s.publish(3, 4, 3)
	running.awaitAboveZero(`idempotent_messages_poisoned_total{poison_topic="` + billing.poisonTopic() + `"}`)

	// Step 1.
	running.Terminate()
	s.publish(5)
	require.NotEmpty(s, s.deadLetters(billing))

	// Step 2.
	isDown.Store(false)
	running = s.deploy(billing)
	s.repair(billing, s.printed("poisoned requeue --all[^`]*"))
	s.awaitEffects(billing, 5*orders)

	// Step 3, and the next outage.
	running.Terminate()
	billing.MarksOutages = true
	running = s.deploy(billing)
	isDown.Store(true)
	s.publish(6, 7)
	running.awaitAboveZero(s.printed(waitingMessages))
	isDown.Store(false)
	s.awaitEffects(billing, 7*orders)
	require.Empty(s, s.deadLetters(billing))
}

func messageKillsTheProcess(s *site) {
	billing := s.addService("billing", "invoices")
	billing.HasCrash, billing.StaticMember = true, true
	s.publish(1, 2, 3, 4, 5)
	for range 2 { // A restart does not help.
		s.deploy(billing).awaitCrash()
		s.awaitEffects(billing, 2*orders)
	}

	// Steps 1 and 2.
	billing.HasQuarantine = true
	attempts := regexp.MustCompile(`Attempting (\S+)`).FindAllStringSubmatch(s.deploy(billing).awaitCrash(), -1)
	require.NotEmpty(s, attempts)

	// Step 3.
	billing.Quarantined = attempts[len(attempts)-1][1]
	running := s.deploy(billing)
	s.awaitEffects(billing, 5*orders-1)
	s.wantInOrder(billing)
	require.Equal(s, []string{deadlyEvent}, s.deadLetters(billing))

	// Step 4.
	running.Terminate()
	billing.HasCrash, billing.HasQuarantine = false, false
	s.deploy(billing)
	s.repair(billing, s.printed("poisoned requeue --error[^`]*"))
	s.awaitEffects(billing, 5*orders)
	require.Empty(s, s.deadLetters(billing))
}

func instanceLosesItsDatabase(s *site) {
	billing := s.addService("billing", "invoices")
	var network *proxy.Proxy
	behindProxy := billing
	behindProxy.DSN = s.database.Through(s, func(upstream string) string {
		network = proxy.New(s, upstream)
		return network.Address
	}).DSN
	healthy, affected := s.deploy(billing), s.deploy(behindProxy)
	last := 0
	app.Await(s.T, "a shard on each instance", func() bool {
		healthyBefore, affectedBefore := healthy.applied(), affected.applied()
		last++
		s.publish(last)
		app.Await(s.T, "the events", func() bool { return healthy.applied()+affected.applied() >= last*orders })
		return healthy.applied() > healthyBefore && affected.applied() > affectedBefore
	})

	network.Refuse(true)
	s.publish(last+1, last+2)

	// Step 1.
	affected.awaitAboveZero(s.printed(waitingMessages))
	require.False(s, healthy.isAboveZero(s.printed(waitingMessages)))
	require.Equal(s, "ready: true", testdb.Must(affected.get("/readyz"))(s))

	// Step 2.
	affected.Terminate()
	require.Contains(s, affected.Stderr(), "Message waits")
	s.awaitEffects(billing, (last+2)*orders)
	s.wantInOrder(billing)
	require.Empty(s, s.deadLetters(billing))
}

func servicesShareAHandlerName(s *site) {
	billing, shipping := s.addService("billing", "invoices"), s.addService("shipping", "parcels")
	// With all tables, the library would notice the shared name.
	withSharedName := func(d deployment) deployment { d.Handler, d.HasMinimalTables = "orders", true; return d }

	// The services take turns at being first, so each drops some events.
	for number, turn := range []struct {
		service deployment
		applied int
	}{{billing, orders}, {shipping, orders}, {billing, 2 * orders}} {
		running := s.deploy(withSharedName(turn.service))
		s.publish(number + 1)
		s.awaitEffects(turn.service, turn.applied)
		require.Equal(s, number > 0, running.isAboveZero(s.printed(`idempotent_deliveries_total\{.*?\}`)))
		running.Terminate() // Step 1.
	}

	// Step 2.
	copyKeys := s.printed("INSERT INTO [^;]*")
	testdb.Exec(s, s.db, copyKeys)
	testdb.Exec(s, s.db, strings.NewReplacer(billing.Handler, shipping.Handler, billing.Table, shipping.Table).Replace(copyKeys))

	// Step 3. A new event of each order shows that the resent ones have passed.
	s.deploy(billing)
	s.deploy(shipping)
	s.publish(1, 2, 3, 4)
	s.awaitEffects(billing, 4*orders)
	s.awaitEffects(shipping, 4*orders)
}
