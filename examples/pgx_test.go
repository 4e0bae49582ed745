package examples_test

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/ports"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

func TestPGXShopSellsEachAppleOnce(t *testing.T) {
	t.Parallel()
	const orders, apples = 16, 10
	p := newProgram(t)
	address := ports.Reserve(p)
	p.exec(string(must(os.ReadFile("pgx/schema.sql"))(t)))
	p.launch(build(t, "pgx"), []string{"BROKER_URL=" + p.url}, "-address", address)
	request := func(method, path string) (status int, body string) {
		response, err := http.DefaultClient.Do(must(http.NewRequestWithContext(t.Context(), method, "http://"+address+path, nil))(t))
		if err != nil {
			return 0, err.Error()
		}
		defer func() { _ = response.Body.Close() }()
		text, _ := io.ReadAll(response.Body)
		return response.StatusCode, string(text)
	}
	require.Eventually(t, func() bool {
		status, _ := request(http.MethodGet, "/orders/unknown")
		return status == http.StatusNotFound
	}, patience, 20*time.Millisecond)
	open := func(group string) (message.Publisher, message.Subscriber) {
		publisher, subscriber, err := broker.Open(p.url, broker.Config{Group: group, Key: deduplicator.FromJSON("OrderID")}, nil)
		require.NoError(t, err)
		t.Cleanup(func() { _, _ = publisher.Close(), subscriber.Close() })
		return publisher, subscriber
	}
	publisher, mail := open("mail")
	_, analytics := open("analytics")

	// Another producer sends its order twice, and then the shop's own customers order at once.
	p.exec("INSERT INTO orders VALUES ('0', 'apple', 'placed')")
	foreign := event(noID, `{"EventID": "e0", "OrderID": "0", "Product": "apple"}`)
	p.publish(publisher, "OrderPlaced", foreign, foreign.Copy())
	p.await("reserved", "SELECT status FROM orders WHERE id = '0'")
	var customers sync.WaitGroup
	for id := 1; id < orders; id++ {
		customers.Go(func() {
			status, body := request(http.MethodPost, fmt.Sprintf("/orders/%d?product=apple", id))
			assert.Equal(t, http.StatusOK, status, body)
		})
	}
	customers.Wait()

	decisions, statuses, seen := p.read(mail, "OrderDecided"), map[string]int{}, map[string]bool{}
	for len(seen) < orders {
		var decision struct{ EventID, Status string }
		require.NoError(t, json.Unmarshal(receive(t, decisions).Payload, &decision))
		if !seen[decision.EventID] { // The outbox publishes at least once.
			seen[decision.EventID] = true
			statuses[decision.Status]++
		}
	}
	require.Equal(t, map[string]int{"reserved": apples, "refused": orders - apples}, statuses)
	p.await(fmt.Sprint(apples), "SELECT COUNT(*) FROM orders WHERE status = 'reserved'")
	p.await("0", "SELECT quantity FROM stock")

	_, body := request(http.MethodGet, "/orders/0")
	require.Equal(t, "reserved\n", body)
	require.Contains(t, string(receive(t, p.read(analytics, "OrderViewed")).Payload), `"OrderID":"0"`)
}
