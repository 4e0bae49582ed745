package examples_test

import (
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

func TestCQRSServiceFailsAndIsRepairedOnBothBrokers(t *testing.T) {
	t.Parallel()
	poisoned := build(t, "../ordering/broker/poisoned")
	onBothBrokers(t, "cqrs", func(p *program, binary string) { p.runCQRS(binary, poisoned) })
}

func (p *program) runCQRS(binary, poisoned string) {
	const (
		statuses = "SELECT string_agg(id || ':' || status, ' ' ORDER BY id) FROM orders"
		stock    = "SELECT string_agg(product || ':' || quantity, ' ' ORDER BY product) FROM stock"
	)
	prefix, address := "shop-"+watermill.NewShortUUID(), p.freeAddress()
	p.exec("ALTER TABLE orders ADD CONSTRAINT known_status CHECK (status <> 'returned')")
	p.launch(binary, []string{"BROKER_URL=" + p.url}, "-prefix", prefix, "-address", address)
	p.awaitReady(address)

	key := deduplicator.FirstOf(deduplicator.FromJSON("OrderID"), deduplicator.FromJSON("Customer"))
	publisher, _, err := broker.Open(p.url, broker.Config{Key: key}, nil)
	testdb.NoError(p, err)
	p.Cleanup(func() { _ = publisher.Close() })
	send := func(messageType, payload string) {
		msg := message.NewMessage(watermill.NewUUID(), []byte(payload))
		msg.Metadata.Set("name", messageType)
		topic := prefix + ".events"
		if strings.Contains(payload, "CommandID") {
			topic = prefix + ".commands"
		}
		p.publish(publisher, topic, msg)
	}
	send("CustomerRegistered", `{"Customer": "ann"}`)                   // must not be poisoned
	send("NoteAdded", `{"EventID": "a", "OrderID": "7", "Version": 9}`) // must make nothing stale
	send("StatusChanged", `{"EventID": "b", "OrderID": "7", "Version": 2, "Status": "shipped"}`)
	send("StatusChanged", `{"EventID": "c", "OrderID": "7", "Version": 1, "Status": "paid"}`) // stale
	send("ProductSold", `{"EventID": "d", "OrderID": "7", "Product": "apple"}`)
	send("ProductSold", `{"EventID": "d", "OrderID": "7", "Product": "apple"}`) // a duplicate

	// Each handler fails once. An order's events run in sequence, so the two dead letters come after all of the above.
	send("ProductSold", `{"EventID": "e", "OrderID": "7", "Product": "plum"}`)
	send("StatusChanged", `{"EventID": "f", "OrderID": "7", "Version": 3, "Status": "returned"}`)
	queue := must(broker.NewPoisonQueue(p.url, broker.Config{Group: prefix + "-warehouse-stock"},
		prefix+".warehouse.poison", broker.PoisonOptions{}))(p)
	p.awaitDeadLetters(queue, 2)
	p.await("7:shipped", statuses)
	p.await("apple:9", stock)

	p.exec("INSERT INTO stock VALUES ('plum', 10)")
	p.exec("ALTER TABLE orders DROP CONSTRAINT known_status")
	p.requeueAsDocumented(poisoned, prefix)
	p.await("7:returned", statuses)
	p.await("apple:9 plum:9", stock)

	send("SellProduct", `{"CommandID": "h", "OrderID": "7", "Product": "apple"}`)
	send("SellProduct", `{"CommandID": "h", "OrderID": "7", "Product": "apple"}`) // a duplicate
	send("SellProduct", `{"CommandID": "i", "OrderID": "7", "Product": "plum"}`)
	p.await("apple:8 plum:8", stock)
	send("ReturnProduct", `{"CommandID": "j", "OrderID": "7", "Product": "plum"}`)
	p.await("apple:8 plum:9", stock)
	p.await("2", "SELECT count(*) FROM sales")
	p.await("shipped paid apple plum returned apple plum", "SELECT string_agg(entry, ' ' ORDER BY seq) FROM history")
	p.awaitDeadLetters(queue, 0)
}

// requeueAsDocumented runs the command in the program's package comment.
func (p *program) requeueAsDocumented(poisoned, prefix string) {
	p.Helper()
	printed := regexp.MustCompile(`requeue --all .*`).Find(must(os.ReadFile("cqrs/main.go"))(p))
	args := append(strings.Fields(strings.ReplaceAll(string(printed), "shop", prefix)), "--yes")
	if strings.HasPrefix(p.url, "kafka:") {
		args = append(args, "--all-groups")
	}
	cmd := exec.CommandContext(p.Context(), poisoned, args...)
	cmd.Env = append(os.Environ(), "BROKER_URL="+p.url)
	if out, err := cmd.CombinedOutput(); err != nil {
		p.Fatalf("poisoned %v: %v\n%s", args, err, out)
	}
}

func (p *program) awaitReady(address string) {
	p.Helper()
	for deadline := time.Now().Add(patience); ; time.Sleep(100 * time.Millisecond) {
		response, err := http.Get("http://" + address + "/readyz")
		if err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK {
			return
		}
		if time.Now().After(deadline) {
			p.Fatalf("the service is not ready: %v, %v", response, err)
		}
	}
}

func (p *program) awaitDeadLetters(queue *broker.PoisonQueue, want int) {
	p.Helper()
	for deadline := time.Now().Add(patience); ; time.Sleep(time.Second) {
		var payloads []string
		for letter, err := range queue.List(p.Context(), nil) {
			testdb.NoError(p, err)
			payloads = append(payloads, string(letter.Message.Payload))
		}
		if len(payloads) == want {
			return
		}
		if time.Now().After(deadline) {
			p.Fatalf("the poison queue has %s, want %d dead letters", payloads, want)
		}
	}
}
