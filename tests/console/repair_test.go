package console_test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestOperatorGoesFromAnOrdersIDToItsCorrection(t *testing.T) {
	t.Parallel()
	q := newQuiet(t)
	p, db := openTab(t, q.site), q.store.DB()
	testdb.Exec(t, db, "CREATE TABLE payments (payload text)")
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(middleware.Deduplicate(q.store, deduplicator.FromUUID(),
		middleware.RejectStale(ordering.FromMetadata("order_id"), ordering.VersionFromMetadata("version"))))
	router.AddConsumerHandler("billing", "orders", broker, func(msg *message.Message) error {
		if strings.Contains(string(msg.Payload), "ten") {
			return middleware.Permanent(errors.New("the amount is not a number"))
		}
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO payments VALUES (?)", string(msg.Payload))
		return err
	})
	routers.Run(t, router)
	for _, event := range []struct{ order, version, amount string }{{"7", "1", `"ten"`}, {"7", "1", "10"}, {"8", "7", `"ten"`}} {
		msg := message.NewMessage("paid-"+event.order, []byte(`{"amount":`+event.amount+"}"))
		msg.Metadata = message.Metadata{"order_id": event.order, "version": event.version}
		wait.Publish(t, broker, "orders", msg)
	}

	p.size(1280, 800)
	p.open(q.site + "held")
	var entities, payloads []string
	p.run("[...document.querySelectorAll('tbody th')].map(cell => cell.innerText)", &entities)
	assert.Equal(t, []string{"7\npaid-7", "7\npaid-7", "8\npaid-8"}, entities)
	p.audit("list")
	p.typeInto("#find", "7")
	p.submit("document.querySelector('#find').form.requestSubmit()", "paid-8\tversion")
	var first string
	p.run("document.querySelector('tbody tr').innerText", &first)
	assert.Contains(t, first, "paid-7", "the order's own message comes first")
	p.audit("search")
	p.submit(`document.querySelector('a[href="message?id=2"]').click()`, "The original, message 1, has had no effect")
	p.audit("conflict")
	p.submit("document.querySelector('button[value=correct]').click()", "It replaces message 1")
	p.run("[...document.querySelectorAll('tbody th a')].map(link => link.innerText)", &entities)
	assert.Equal(t, []string{"7"}, entities)
	p.run(`[...document.querySelectorAll("section h2, section pre")].map(e => e.innerText.replace(/\s/g, ""))`, &payloads)
	assert.Equal(t, []string{"Original", `{"amount":"ten"}`, "Correction", `{"amount":10}`}, payloads)
	assert.Equal(t, `"amount"`, strings.TrimSpace(p.text("mark")+p.text("mark + mark")))
	p.audit("preview")
	testdb.Want(t, db, 0, "SELECT COUNT(*) FROM payments")
	p.typeInto("textarea", "the producer is fixed")
	p.submit("document.querySelector('.confirm button').click()", "Done: 1 corrected")
	testdb.Await(t, db, 1, `SELECT COUNT(*) FROM payments WHERE payload = '{"amount":10}'`)
	p.submit("location = './'", "ann corrected 1 message (billing, key paid-7: 2 replaces 1): “the producer is fixed”")
	p.submit("location = 'message?id=2'", "cannot be restored")
	p.submit("location = 'entity?id=8'", "paid-8")
	p.audit("entity")
}

func TestOverviewSaysWhenItsDataIsOld(t *testing.T) {
	t.Parallel()
	console := operate.Console(newQuiet(t).store, func(*http.Request) (operate.User, error) { return operate.User{}, nil })
	var serve atomic.Value
	serve.Store(http.HandlerFunc(console.ServeHTTP))
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		serve.Load().(http.HandlerFunc)(w, r)
	}))
	t.Cleanup(server.Close)
	p := openTab(t, server.URL)
	// The test fires the page's timer, and decides how long a request may take.
	p.call("Page.addScriptToEvaluateOnNewDocument", fields{"source": `{
		const later = setTimeout, timeout = AbortSignal.timeout.bind(AbortSignal);
		window.setTimeout = (run, ms) => ms === 10000 ? window.timer = run : later(run, ms);
		AbortSignal.timeout = ms => timeout(window.impatient ? 50 : ms);
		Object.defineProperty(document, "hidden", {value: false});
	}`})
	p.open(server.URL)
	tick := func() (banner, asOf string) {
		p.run(`(run => { timer = null; return run() })(timer)
			.then(() => document.querySelector("[role=alert]")?.innerText ?? "")`, &banner)
		p.run(`document.querySelector("footer time").dateTime`, &asOf)
		return banner, asOf
	}
	_, last := tick()
	for name, fault := range map[string]http.HandlerFunc{
		"error":  func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusServiceUnavailable) },
		"login":  func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte("<main>Sign in</main>")) },
		"silent": func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() },
	} {
		serve.Store(fault)
		p.run(`impatient = "`+name+`" === "silent"; document.querySelector("main").tabIndex = -1;
			document.querySelector("main").focus()`, nil)
		banner, _ := tick()
		assert.Contains(t, banner, strings.Replace(last[:19], "T", " ", 1)+" UTC", name)

		serve.Store(http.HandlerFunc(console.ServeHTTP))
		p.run("impatient = false; document.activeElement.blur()", nil)
		banner, asOf := tick()
		assert.Empty(t, banner, name)
		assert.NotEqual(t, last, asOf, name)
		last = asOf
	}
	server.Close()
	banner, _ := tick()
	assert.Contains(t, banner, "The service does not respond")
	p.problems = nil // The browser reports each failed request.
	p.audit("banner")
}
