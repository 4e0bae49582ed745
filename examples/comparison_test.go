package examples_test

import (
	"fmt"
	"io"
	"net"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

func TestComparedProgramsHaveTheLinesThatTheManualStates(t *testing.T) {
	t.Parallel()
	codeLine := regexp.MustCompile(`(?m)^\t*[^\s/]`)
	lines := func(name string) int {
		return len(codeLine.FindAll(must(os.ReadFile("comparison/"+name+"/main.go"))(t), -1))
	}
	row := fmt.Sprintf("| Lines, without comments and blank lines | %d | %d |", lines("byhand"), lines("library"))
	if !strings.Contains(string(must(os.ReadFile("../docs/start/choosing.md"))(t)), row) {
		t.Errorf("docs/start/choosing.md needs the row %s", row)
	}
}

func TestComparedProgramsTreatFailuresAsTheManualStates(t *testing.T) {
	t.Parallel()
	for name, wantPoisoned := range map[string][]string{
		"comparison/byhand":  {"no version", ""},
		"comparison/library": {"equal version", "no version", "other content", ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			address, _, _ := strings.Cut(testdb.Server(t, "TEST_KAFKA_BROKERS"), ",")
			p, topic := prepare(t, name), "statuses-"+watermill.NewShortUUID()
			publisher, subscriber, err := broker.Open("kafka://"+address, broker.Config{
				Group: topic + "-operators", Shards: 1, Key: ordering.FromMetadata("order_id"),
				Topics: map[string][]string{topic: {topic}},
			}, nil)
			testdb.NoError(t, err)
			t.Cleanup(func() { _, _ = publisher.Close(), subscriber.Close() })
			poisoned, database := p.readDeadLetters(subscriber, topic+".poison"), p.relayDatabase()
			p.launch(build(t, name), []string{"KAFKA_BROKER=" + address, "TOPIC=" + topic})
			status := func(id, text, version string) *message.Message {
				return event(id, text, "order_id", "7", "version", version)
			}

			p.publish(publisher, topic, status("a", "paid", "2"), status("a", "paid", "8"), status("b", "stale", "1"),
				status("c", "equal version", "2"), status("d", "no version", ""), status("a", "other content", "2"),
				status("e", "", "9"), // The handler fails, which must leave neither the key nor the version.
				status("e", "packed", "3"))
			p.await("7/paid 7/packed", selectStatuses)
			for _, want := range wantPoisoned {
				if got := string(receive(t, poisoned).Payload); got != want {
					t.Errorf("%q is poisoned, want %q", got, want)
				}
			}

			database.refuse(20) // That outlasts the retries of one delivery.
			p.publish(publisher, topic, status("f", "sent", "4"))
			p.await("7/paid 7/packed 7/sent", selectStatuses)
			if left := database.refusalsLeft(); left > 0 {
				t.Errorf("the program has missed the outage: %d refusals are left", left)
			}
			p.await("2", "SELECT COUNT(*) FROM pg_tables WHERE schemaname = current_schema() AND tablename <> 'statuses'")
		})
	}
}

// databaseRelay stands between a program and PostgreSQL.
type databaseRelay struct {
	mu       sync.Mutex
	refusals int
	open     []net.Conn
	copying  sync.WaitGroup
}

// relayDatabase applies to the instances that are launched afterwards.
func (p *program) relayDatabase() *databaseRelay {
	relay, listener := &databaseRelay{}, must(net.Listen("tcp", "127.0.0.1:0"))(p)
	p.Cleanup(func() {
		_ = listener.Close()
		relay.copying.Wait()
	})
	p.dsn = (&testdb.Database{Driver: testdb.PGX, DSN: p.dsn}).Through(p, func(upstream string) string {
		relay.copying.Go(func() {
			for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
				relay.connect(client, upstream)
			}
		})
		return listener.Addr().String()
	}).DSN
	return relay
}

func (r *databaseRelay) connect(client net.Conn, upstream string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.refusals > 0 {
		r.refusals--
		_ = client.Close()
		return
	}
	server, err := net.DialTimeout("tcp", upstream, patience)
	if err != nil {
		_ = client.Close()
		return
	}
	r.open = append(r.open, client)
	for from, to := range map[net.Conn]net.Conn{client: server, server: client} {
		r.copying.Go(func() {
			_, _ = io.Copy(to, from)
			_ = to.Close()
		})
	}
}

// refuse closes all connections, and the next n as they arrive.
func (r *databaseRelay) refuse(n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.refusals = n
	for _, conn := range r.open {
		_ = conn.Close()
	}
}

func (r *databaseRelay) refusalsLeft() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.refusals
}
