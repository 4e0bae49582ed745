package main

import (
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware/handlertest"
)

func TestChargingKeepsTheRules(t *testing.T) {
	t.Parallel()
	s, pubSub := newTestService(t), gochannel.NewGoChannel(gochannel.Config{}, nil)
	charges := &counter{calls: map[string]int{}}
	s.stripe = newStripeClient(fakeStripe(t, charges), "none")

	handlertest.TestRouter(t, s.newRouter(t.Context(), pubSub, pubSub), handlertest.RouterTest{
		Handler:  "payments-charge",
		Versions: 1, // An order is charged once.
		Publish: func(order, version int) error {
			return pubSub.Publish("shop.orders", newEvent(order, version, fmt.Sprintf(`{"ID": "%d", "Cents": 4200}`, order)))
		},
		Rows:  countRows(t, s.db, "payments"),
		Calls: charges.of,
	})
}

func TestNotifyingKeepsTheRules(t *testing.T) {
	t.Parallel()
	s, pubSub := newTestService(t), gochannel.NewGoChannel(gochannel.Config{}, nil)
	emails := &counter{calls: map[string]int{}}
	s.mailServer = fakeMailServer(t, emails)

	handlertest.TestRouter(t, s.newRouter(t.Context(), pubSub, pubSub), handlertest.RouterTest{
		Handler:  "payments-notify",
		Versions: 2, // An order can have several shipments.
		Publish: func(order, version int) error {
			payload := fmt.Sprintf(`{"OrderID": "%d", "Email": "ada@customer.example"}`, order)
			return pubSub.Publish("shop.shipments", newEvent(order, version, payload))
		},
		Rows:  countRows(t, s.db, "notifications"),
		Calls: emails.of,
	})
}

func newEvent(order, version int, payload string) *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), []byte(payload))
	msg.Metadata = message.Metadata{"event_id": fmt.Sprint(order, "/", version), "order_id": fmt.Sprint(order)}
	return msg
}

func countRows(t *testing.T, db *sql.DB, table string) func(order int) string {
	return func(order int) (count string) {
		require.NoError(t, db.QueryRow("SELECT COUNT(*) FROM "+table+" WHERE order_id = $1", fmt.Sprint(order)).Scan(&count))
		return count
	}
}

// newTestService gives a test its own schema, with the service's tables.
func newTestService(t *testing.T) service {
	dsn, schema := os.Getenv("TEST_POSTGRES_DSN"), "test_"+rand.Text()
	if dsn == "" && os.Getenv("CI") == "" && os.Getenv("TEST_REQUIRE_SERVERS") == "" {
		t.Skip("set TEST_POSTGRES_DSN")
	}
	require.NotEmpty(t, dsn, "set TEST_POSTGRES_DSN")
	config := must(pgx.ParseConfig(dsn))
	config.RuntimeParams["search_path"] = schema
	s := service{prefix: "shop", db: pgxstore.OpenDB(*config), ledgerDB: pgxstore.OpenDB(*config)}
	s.db.SetMaxOpenConns(36)
	must(s.db.Exec("CREATE SCHEMA " + schema))
	t.Cleanup(func() {
		must(s.db.Exec("DROP SCHEMA " + schema + " CASCADE"))
		require.NoError(t, errors.Join(s.db.Close(), s.ledgerDB.Close()))
	})
	must(s.db.Exec("CREATE TABLE payments (order_id text PRIMARY KEY, payment_id text, status text)"))
	must(s.db.Exec("CREATE TABLE notifications (order_id text)"))
	return s
}

// fakeStripe returns the URL of a server that accepts every charge.
func fakeStripe(t *testing.T, charges *counter) string {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		charges.add(r.FormValue("metadata[order_id]"))
		_, _ = io.WriteString(w, `{"id": "pi_1", "status": "succeeded"}`)
	}))
	t.Cleanup(server.Close)
	return server.URL
}

// fakeMailServer returns the address of a server that accepts every email.
func fakeMailServer(t *testing.T, emails *counter) string {
	const replies = "220 ready\r\n250 hello\r\n250 sender\r\n250 recipient\r\n354 go on\r\n250 queued\r\n221 bye\r\n"
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	var server sync.WaitGroup
	server.Go(func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			_, _ = io.WriteString(conn, replies)
			session, _ := io.ReadAll(conn)
			if match := regexp.MustCompile(`Order (\d+)`).FindSubmatch(session); match != nil {
				emails.add(string(match[1]))
			}
			_ = conn.Close()
		}
	})
	t.Cleanup(func() {
		_ = listener.Close()
		server.Wait()
	})
	return listener.Addr().String()
}

// counter counts calls by order. It is safe for concurrent use.
type counter struct {
	mu    sync.Mutex
	calls map[string]int
}

func (c *counter) add(order string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.calls[order]++
}

func (c *counter) of(order int) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.calls[fmt.Sprint(order)]
}
